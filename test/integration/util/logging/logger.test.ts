import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { createLogger } from '../../../../src/util/logging/logger.ts'
import { hideSecret } from '../../../../src/util/logging/redaction.ts'
import { run } from '../../../../src/util/process/run.ts'

function lines(): { log: ReturnType<typeof createLogger>; written: string[] } {
  const written: string[] = []
  return { log: createLogger((line) => written.push(line)), written }
}

describe('the logger', () => {
  it('writes one JSON object per line, with time, level and context fields', () => {
    const { log, written } = lines()
    log.child({ component: 'worker' }).info({ source: 'orders' }, 'taken')
    expect(JSON.parse(written[0] ?? '')).toMatchObject({
      level: 'info',
      component: 'worker',
      source: 'orders',
      msg: 'taken',
      time: expect.stringMatching(/^\d{4}-.*Z$/),
    })
  })

  it('limits a repeated error, but no other line, and counts the omitted lines', () => {
    const now = vi.spyOn(performance, 'now').mockReturnValue(0)
    onTestFinished(() => now.mockRestore())
    const { log, written } = lines()
    for (let attempt = 0; attempt < 100; attempt++) log.error({ attempt }, `poll retried ${attempt} times`)
    expect(written.splice(0)).toHaveLength(5)
    for (let index = 0; index < 10; index++) {
      log.error({ source: `db${index}` }, 'failed')
      log.info('taken')
    }
    expect(written.splice(0)).toHaveLength(20)
    now.mockReturnValue(600_000)
    log.error({ attempt: 100 }, 'poll retried 100 times')
    expect(JSON.parse(written.join(''))).toMatchObject({ omittedRepeats: 95 })
  })

  it('redacts a registered secret in every field', () => {
    const { log, written } = lines()
    hideSecret('say "friend"')
    hideSecret('say "friend" and enter')
    log.error(
      {
        env: { PGPASSWORD: 'say "friend"' },
        list: ['x say "friend" and enter y'],
        error: new Error('refused: say "friend"'),
      },
      'with say "friend"',
    )
    expect(written.join()).not.toMatch(/friend|enter/)
    expect(JSON.parse(written[0] ?? '')).toMatchObject({ msg: 'with [hidden]', list: ['x [hidden] y'] })
  })

  it.each([
    "host=db password='it\\'s hidden' dbname=a",
    'host=db password=plainly-hidden dbname=a',
    'postgres://ana:url%20hidden@db/a',
  ])('redacts the password of the connection string %s when it appears alone', (connection) => {
    const { log, written } = lines()
    hideSecret(connection)
    for (const word of ["it's hidden", 'plainly-hidden', 'url hidden', 'url%20hidden'])
      if (decodeURIComponent(connection.replaceAll('\\', '')).includes(decodeURIComponent(word)))
        log.info(`with ${word}`)
    expect(written.length).toBeGreaterThan(0)
    for (const line of written) expect(JSON.parse(line).msg).toBe('with [hidden]')
  })

  it('does not reveal a secret that is an ordinary word by a gap in a sentence', () => {
    const { log, written } = lines()
    hideSecret('postgres://backup:sesame@db/')
    log.info('Cannot read the sesame seeds')
    log.info({ env: { PGPASSWORD: 'sesame' } }, `password='sesame' and redis://:sesame@cache`)
    log.info('tool --password sesame, then AUTH backup sesame')
    expect(written.map((line) => JSON.parse(line))).toMatchObject([
      { msg: 'Cannot read the sesame seeds' },
      { env: { PGPASSWORD: '[hidden]' }, msg: `password='[hidden]' and redis://:[hidden]@cache` },
      { msg: 'tool --password [hidden], then AUTH backup [hidden]' },
    ])
  })

  it("does not reveal such a secret in a program's error either", async () => {
    const script = 'echo "role backup does not exist; password=$PGPASSWORD" >&2; exit 1'
    const failing = run({ program: 'sh', args: ['-s'], stdin: script, env: { PGPASSWORD: 'backup' } })
    await expect(failing).rejects.toThrow('role backup does not exist; password=***')
  })

  it('writes to stderr, leaving stdout for command output', async () => {
    const script = `import { logger } from ${JSON.stringify(new URL('../../../../src/util/logging/logger.ts', import.meta.url).href)}; logger('test').info('said'); console.log('answer')`
    const { stdout, stderr } = await run({
      program: process.execPath,
      args: ['--disable-warning=ExperimentalWarning', '--input-type=module', '-e', script],
    })
    expect(stdout).toBe('answer\n')
    expect(JSON.parse(stderr)).toMatchObject({ component: 'test', msg: 'said' })
  })

  it('applies a default level to a logger that exists already', async () => {
    const script = `import { logger, setDefaultLogLevel } from ${JSON.stringify(new URL('../../../../src/util/logging/logger.ts', import.meta.url).href)}
      const early = logger('early'); setDefaultLogLevel('error'); early.info('hidden'); logger('late').warn('hidden'); early.error('shown')`
    const { stderr } = await run({
      program: process.execPath,
      args: ['--disable-warning=ExperimentalWarning', '--input-type=module', '-e', script],
      env: { HOLDFAST_LOG_LEVEL: '' },
    })
    expect(JSON.parse(stderr)).toMatchObject({ msg: 'shown' })
  })
})
