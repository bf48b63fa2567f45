import { tmpdir } from 'node:os'
import { describe, expect, it } from 'vitest'
import { run } from '../../../../src/util/process/run.ts'
import { command, ends, processesWith, shell, sleeps, uniqueSleep } from './helpers.ts'

describe('run', () => {
  it('returns the output and the duration', async () => {
    const result = await run(shell('echo out; echo err >&2'))
    expect(result).toMatchObject({ exitCode: 0, stdout: 'out\n', stderr: 'err\n', truncated: false })
    expect(result.durationMs).toBeGreaterThanOrEqual(0)
  })

  it('writes stdin and closes it', async () => {
    expect((await run({ ...command('cat'), stdin: 'given' })).stdout).toBe('given')
  })

  it('enlarges the output buffer only for a program with bulk output', async () => {
    const printBufferSize = shell('printf %s "$_STDBUF_O"')
    expect((await run({ ...printBufferSize, hasBulkOutput: true })).stdout).toBe('65536')
    expect((await run(printBufferSize)).stdout).toBe('')
  })

  it('succeeds if the program does not read its input', async () => {
    expect((await run({ ...command('true'), stdin: Buffer.alloc(4_000_000) })).exitCode).toBe(0)
  })

  it('fails on an exit code that is not accepted, with the end of stderr', async () => {
    const failure = run(shell('echo first >&2; echo last words >&2; exit 3'))
    await expect(failure).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
      object: 'sh',
      message: expect.stringMatching(/exited with 3: first\nlast words$/),
    })
    expect((await run(shell('exit 3'), { accept: [0, 3] })).exitCode).toBe(3)
  })

  it('fails if a signal kills the program', async () => {
    await expect(run(shell('kill -9 $$'), { accept: [0, 137] })).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
      message: expect.stringContaining('was ended by SIGKILL'),
    })
  })

  it('fails with TOOL_MISSING for a missing program, but not for exit code 127 or a missing directory', async () => {
    await expect(run(command('no-such-program'))).rejects.toMatchObject({
      code: 'TOOL_MISSING',
      object: 'no-such-program',
    })
    await expect(run(command('/nowhere/program'))).rejects.toMatchObject({ code: 'TOOL_MISSING' })
    await expect(run(command(tmpdir()))).rejects.toMatchObject({ code: 'TOOL_MISSING' })
    await expect(run(shell('exit 127'))).rejects.toMatchObject({ code: 'PROCESS_FAILED' })
    await expect(run({ ...command('true'), cwd: '/nowhere' })).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
      message: expect.stringContaining('/nowhere'),
    })
  })

  it('reports the error of a PostgreSQL program that quotes a long statement after it', async () => {
    const script = 'echo "pg_dump: error: query failed" >&2; seq 50 >&2; exit 1'
    await expect(run({ program: 'sh', args: ['-c', script] })).rejects.toMatchObject({
      details: { stderr: expect.stringMatching(/^pg_dump: error: query failed\n/) },
    })
  })

  it('keeps the beginning of stdout and the end of stderr, and marks the truncation', async () => {
    const result = await run(shell('seq 1 2000; seq 1 2000 >&2'), { maxOutputBytes: 100 })
    expect(result.truncated).toBe(true)
    expect(result.stdout).toMatch(/^1\n2\n[\s\S]*\n\[truncated: \d+ more bytes\]$/)
    expect(result.stderr).toMatch(/^\[truncated: \d+ bytes before\]\n[\s\S]*2000\n$/)
    expect(result.stdout.length).toBeLessThan(200)
    expect(result.stderr.length).toBeLessThan(200)
  })

  it('discards output beyond maxOutputBytes', async () => {
    const result = await run(shell('yes | head -c 200000000'), { maxOutputBytes: 1000 })
    expect(result.stdout).toMatch(/^(y\n)+\n\[truncated: 199999000 more bytes\]$/)
    expect(result.stdout.length).toBe(1000 + '\n[truncated: 199999000 more bytes]'.length)
  })

  it('keeps environment values and stdin out of errors, even if the program prints a secret', async () => {
    const failing = {
      ...shell('echo "no entry with $PGPASSWORD" >&2; exit 1'),
      env: { PGPASSWORD: 'correct horse' },
      stdin: 'battery staple',
    }
    const failure = await run(failing).catch((error: unknown) => error)
    expect(failure).toMatchObject({ code: 'PROCESS_FAILED', message: expect.stringContaining('no entry with ***') })
    expect(JSON.stringify([failure, (failure as Error).message, (failure as Error).stack])).not.toMatch(
      /correct horse|battery staple/,
    )
  })

  it('does not wait for a background process that keeps stdout open', async () => {
    const sleep = uniqueSleep()
    expect((await run(shell('sleep "$1" & echo started', sleep))).stdout).toBe('started\n')
    for (const pid of processesWith(sleep)) process.kill(pid)
    await ends(sleep)
  })
})

describe('stopping a run', () => {
  it('lets the program exit gracefully on SIGTERM', async () => {
    const failure = await run(shell('trap "echo tidied up >&2; exit 0" TERM; echo; while :; do sleep 0.05; done'), {
      timeoutMs: 500,
    }).catch((error: unknown) => error)
    expect(failure).toMatchObject({ code: 'PROCESS_TIMEOUT', message: expect.stringMatching(/(: |\n)tidied up/) })
  })

  it('kills a program that ignores SIGTERM, with all its descendants', async () => {
    const sleep = uniqueSleep()
    const stop = new AbortController()
    const running = run(shell('trap "" TERM; sh -c "sh -c \\"sleep $1\\" & wait" & sleep "$1"; wait', sleep), {
      signal: stop.signal,
      graceMs: 300,
    })
    const refusal = expect(running).rejects.toMatchObject({ code: 'CANCELLED' })
    await sleeps(sleep, 2)
    stop.abort()
    await refusal
    expect(processesWith(sleep)).toEqual([])
  })

  it('leaves no process after an abort, and starts none if already aborted', async () => {
    const sleep = uniqueSleep()
    const stop = new AbortController()
    const running = run(command('sleep', sleep), { signal: stop.signal })
    const refusal = expect(running).rejects.toMatchObject({ code: 'CANCELLED' })
    await sleeps(sleep)
    stop.abort(new Error('enough'))
    await refusal
    expect(processesWith(sleep)).toEqual([])
    await expect(run(command('sleep', sleep), { signal: stop.signal })).rejects.toMatchObject({ code: 'CANCELLED' })
    expect(processesWith(sleep)).toEqual([])
  })
})

describe('the user option of run', () => {
  it('switches to that user and drops capabilities if the worker is root', async () => {
    const root = process.getuid?.() === 0
    const seen = await run({ ...shell('id -un; echo $HOME; cat /proc/self/status'), user: 'nobody' })
    const own = await run(command('id', '-un'))
    expect(seen.stdout.split('\n')[0]).toBe(root ? 'nobody' : own.stdout.trim())
    if (root) expect(seen.stdout).toMatch(/CapEff:\s+0{16}\n/)
  })

  it('fails with CONFIG_INVALID for an unknown user if the worker is root', async () => {
    if (process.getuid?.() !== 0)
      return expect((await run({ ...command('true'), user: 'nobody-knows-me' })).exitCode).toBe(0)
    await expect(run({ ...command('true'), user: 'nobody-knows-me' })).rejects.toMatchObject({
      code: 'CONFIG_INVALID',
      object: 'nobody-knows-me',
    })
  })
})

it('fails instead of returning a part of the output that the caller needs completely', async () => {
  const listing = run({ program: 'seq', args: ['1000'] }, { maxOutputBytes: 100, needsAllOutput: true })
  await expect(listing).rejects.toMatchObject({
    code: 'PROCESS_FAILED',
    message: expect.stringContaining('longer than'),
  })
})
