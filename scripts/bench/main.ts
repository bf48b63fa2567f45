/** `npm run bench`: compares Holdfast with the underlying tools, measuring both in the same run. */
import { chmod, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { availableParallelism, tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { parseArgs } from 'node:util'
import { messageOf } from '../../src/core/errors.ts'
import { formatErrorChain } from '../error-chain.ts'
import { createCleanup } from '../quickstart/stack.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { OPTIONAL, QUICKSTART_PROGRAMS } from '../toolbox/programs.ts'
import type { Bench } from './bench.ts'
import { GROUPS, PARTS } from './groups.ts'
import { type BenchRow, formatResults } from './rows.ts'
import { parseBenchSize } from './size.ts'

const USAGE = `npm run bench [-- --json FILE] [--size 1GB] [--stream 2GB] [--sources 500] [--rounds 3] [--command PATH] [--baseline PATH] [--only ${PARTS.join(',')}]`
const started = Date.now()
const say = (line: string) =>
  void process.stdout.write(`${((Date.now() - started) / 1000).toFixed(0).padStart(5)} s  ${line}\n`)

process.exitCode = await main()

async function main(): Promise<number> {
  const { values } = parseArgs({
    options: {
      json: { type: 'string' },
      size: { type: 'string', default: '1GB' },
      stream: { type: 'string' },
      sources: { type: 'string', default: '500' },
      rounds: { type: 'string', default: '3' },
      command: { type: 'string' },
      baseline: { type: 'string' },
      only: { type: 'string', default: PARTS.join(',') },
      help: { type: 'boolean', default: false },
    },
  })
  const [size, rounds, only] = [parseBenchSize(values.size), Number(values.rounds), values.only.split(',')]
  const stream = values.stream === undefined ? defaultStreamBytes(size) : parseBenchSize(values.stream)
  const sources = Number(values.sources)
  const unknown = only.filter((name) => !PARTS.includes(name))
  if (
    values.help ||
    !size ||
    !stream ||
    ![rounds, sources].every((count) => Number.isInteger(count) && count > 0) ||
    unknown.length > 0
  ) {
    process.stdout.write(`${unknown.length > 0 ? `unknown benchmark: ${unknown.join(', ')}\n` : ''}${USAGE}\n`)
    return values.help ? 0 : 2
  }
  const abort = new AbortController()
  for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const)
    process.on(signal, () => abort.abort(new Error(`stopped by ${signal}`)))
  const rows: BenchRow[] = []
  const failed = await runGroups(
    {
      size,
      stream,
      sources,
      rounds,
      command: values.command && resolve(values.command),
      baseline: values.baseline && resolve(values.baseline),
      signal: abort.signal,
    },
    only,
    rows,
  )
  process.stdout.write(`\n${formatResults(rows)}\n`)
  if (values.json) await writeFile(values.json, `${JSON.stringify({ rows }, null, 2)}\n`)
  return abort.signal.aborted ? 130 : failed ? 1 : 0
}

/** Returns the default stream size in bytes: twice the database size, limited to between 500 MB and 5 GB. */
function defaultStreamBytes(size = 0): number {
  return Math.min(Math.max(2 * size, 5e8), 5e9)
}

type BenchSettings = Pick<Bench, 'size' | 'stream' | 'sources' | 'rounds' | 'command' | 'baseline' | 'signal'>

/**
 * Runs the benchmarks named in `only`, and appends their results to `rows`. Each group of benchmarks starts its own
 * servers, and a failure in one group does not stop the next. Returns true if anything failed.
 */
async function runGroups(settings: BenchSettings, only: readonly string[], rows: BenchRow[]): Promise<boolean> {
  let failed = false
  try {
    await ensureToolbox({
      only: [...QUICKSTART_PROGRAMS, ...OPTIONAL.filter(({ name }) => name === 'versitygw')],
      progress: say,
      signal: settings.signal,
    })
  } catch (error) {
    say(messageOf(error))
    return true
  }
  for (const group of GROUPS) {
    const selected = group.parts.filter((part) => only.includes(part))
    if (selected.length === 0 || settings.signal.aborted) continue
    const cleanup = createCleanup()
    const dir = await mkdtemp(join(tmpdir(), 'hf-bench-'))
    await chmod(dir, 0o755)
    cleanup.add(() => rm(dir, { recursive: true, force: true, maxRetries: 5 }))
    const temp = process.env['TMPDIR']
    try {
      await group.run(
        { ...settings, dir, cleanup, say, cores: availableParallelism(), add: (row) => void rows.push(row) },
        selected,
      )
    } catch (error) {
      failed = true
      say(settings.signal.aborted ? messageOf(settings.signal.reason) : formatErrorChain(error))
    } finally {
      say('stopping the servers')
      await cleanup.end()
      if (temp === undefined) delete process.env['TMPDIR']
      else process.env['TMPDIR'] = temp
    }
  }
  return failed
}
