import { HoldfastError, messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import type { PreflightResult } from '../driver.ts'
import type { RocksdbSourceConfig } from './config.ts'

/** Prevents a hanging version command from blocking the backup. */
const VERSION_TIMEOUT_MS = 30_000
const MAX_VERSION_LENGTH = 200

type StoreVersionResult = Pick<PreflightResult, 'versions' | 'findings'>

/**
 * Runs `storeVersion.command`, if configured, to get the version of the application that owns the store. A failure causes a warning and
 * does not stop the backup.
 */
export async function readStoreVersion(
  { storeVersion: setting, path }: RocksdbSourceConfig,
  signal: AbortSignal,
): Promise<StoreVersionResult> {
  if (!setting) return { versions: {}, findings: [] }
  const [program = '', ...args] = setting.command.map((word) => word.replaceAll('{path}', path))
  try {
    const { stdout } = await run({ program, args }, { signal, timeoutMs: VERSION_TIMEOUT_MS })
    const version = parseVersion(stdout)
    if (version === undefined)
      throw new HoldfastError('VERSION_UNFIT', `Cannot read the version of the store: ${program} printed nothing`, { object: program })
    return { versions: { [setting.name]: version }, findings: [] }
  } catch (error) {
    if (signal.aborted) throw error
    const finding = {
      name: `version of ${setting.name}`,
      ok: false,
      required: false,
      detail: `unknown: ${messageOf(error)}`,
      next: 'correct storeVersion.command of the source: it must print the version, and end with exit code 0',
    }
    return { versions: {}, findings: [finding] }
  }
}

/** Extracts `0.1.0` from a first line like `meridian 0.1.0 (4f1d2c)`. Returns the whole line if it has no version number. */
function parseVersion(output: string): string | undefined {
  const line = output
    .split('\n')
    .map((one) => one.trim())
    .find(Boolean)
  return (/(?<![\w.])v?(\d+(?:\.\d+)+[\w.+-]*)/.exec(line ?? '')?.[1] ?? line)?.slice(0, MAX_VERSION_LENGTH)
}
