/** Versions of servers, compared: what a newer one has written, an older one does not read. */
import { HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'

/** Returns the version that `program --version` prints, such as `2.15.2`. */
export async function programVersion(program: string, signal?: AbortSignal): Promise<string> {
  const { stdout } = await run({ program, args: ['--version'] }, { signal })
  const found = /v?(\d+\.\d+\.\d+)/.exec(stdout)?.[1]
  if (found) return found
  throw new HoldfastError('VERSION_UNFIT', `Cannot read the version of ${program}: it printed ${stdout.trim()}`, { object: program })
}

/**
 * Compares major and minor versions only. Snapshot formats and configuration fields change between those, and older servers cannot read
 * newer snapshots.
 */
export function isOlder(version: string, than: string): boolean {
  const [left, right] = [version, than].map((text) => text.split('.').map((part) => Number.parseInt(part, 10)))
  const [major, minor] = [0, 1].map((index) => (left?.[index] ?? 0) - (right?.[index] ?? 0)) as [number, number]
  return major < 0 || (major === 0 && minor < 0)
}

/** First version whose snapshots exclude later messages and support memory streams. */
export const EXACT_SNAPSHOTS_VERSION = '2.15'
/** First version in which a sourcing stream detects that its origin was recreated. */
export const ORIGIN_DETECTION_VERSION = '2.15'
/** Oldest supported version. It introduced stream metadata, which holds the restore marker. */
export const MIN_SERVER_VERSION = '2.10'
