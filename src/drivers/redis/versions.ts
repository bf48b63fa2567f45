/** Versions of servers, programs and modules, compared. */
import { HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { type RedisClient, readInfo } from './connect.ts'

/** Name of the FalkorDB module in `MODULE LIST`. */
export const GRAPH_MODULE = 'graph'

export interface RedisEngine {
  name: 'redis' | 'valkey'
  version: string
}

/**
 * Identifies the engine from `INFO` fields. Valkey always reports `redis_version:7.2.4` for old clients, and its real version in
 * `valkey_version`.
 */
export const parseEngine = ({ valkey_version: valkey, redis_version: redis = '' }: Record<string, string>): RedisEngine =>
  valkey === undefined ? { name: 'redis', version: redis } : { name: 'valkey', version: valkey }

/** Returns a label such as `7.0.15` or `valkey 8.1.1`. Content digests are comparable if the labels are equal. */
export async function readEngineLabel(client: RedisClient): Promise<string> {
  const { name, version } = parseEngine(await readInfo(client, 'server'))
  return name === 'redis' ? version : `${name} ${version}`
}

/** Identifies a program's engine and version from its `--version` output. */
export async function programEngine(program: string, signal?: AbortSignal): Promise<RedisEngine> {
  const { stdout } = await run({ program, args: ['--version'] }, { signal })
  const version = /(\d+\.\d+(?:\.\d+)*)/.exec(stdout)?.[1]
  if (!version)
    throw new HoldfastError('VERSION_UNFIT', `Cannot read the version of ${program}: it printed ${stdout.trim()}`, { object: program })
  return { name: /valkey/i.test(stdout) ? 'valkey' : 'redis', version }
}

/**
 * Returns `{ 'redis-check-rdb': version }`. Returns an empty object if the program treats `--version` as a file name, as `valkey-check-rdb`
 * does since version 9.
 * @throws VERSION_UNFIT if the output contains no version.
 */
export async function checkProgramVersion(program: string, signal?: AbortSignal): Promise<Record<string, string>> {
  const { stdout } = await run({ program, args: ['--version'] }, { signal, accept: [0, 1] })
  return /Checking RDB file/.test(stdout) ? {} : { 'redis-check-rdb': await programVersion(program, signal) }
}

export const programVersion = async (program: string, signal?: AbortSignal): Promise<string> =>
  (await programEngine(program, signal)).version

/** Compares two versions. The result is negative if `a` is older. */
export function compareVersions(a: string, b: string): number {
  const [left, right] = [a, b].map((text) => text.split('.').map(Number))
  for (let index = 0; index < 3; index += 1) {
    const difference = (left?.[index] ?? 0) - (right?.[index] ?? 0)
    if (difference !== 0) return difference
  }
  return 0
}

/** Returns the release series, such as `7.0` for `7.0.15`. Versions in one series use the same file format. */
export const getReleaseSeries = (version: string): string => version.split('.').slice(0, 2).join('.')

/** Returns the versions of the loaded modules by name, excluding built-in modules. */
export async function listModules(client: RedisClient): Promise<Record<string, string>> {
  const rows = ((await client.call('MODULE', 'LIST')) as unknown[][]).map((row) => {
    const field = (name: string) => String(row[row.indexOf(name) + 1] ?? '')
    return { name: field('name'), version: field('ver'), path: field('path') }
  })
  return Object.fromEntries(rows.filter(({ name, path }) => path !== '' && path !== name).map(({ name, version }) => [name, version]))
}
