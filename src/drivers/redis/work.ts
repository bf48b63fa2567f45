/** What each step of the driver works with: the configuration, the server, and folders of this worker named by the point. */
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { RedisSourceConfig } from './config.ts'
import { type RedisEndpoint, resolveEndpoint } from './connect.ts'

export interface RedisContext {
  config: RedisSourceConfig
  /** The name of the source. */
  source: string
  server(): Promise<RedisEndpoint>
}

export function createRedisContext(
  config: RedisSourceConfig,
  wiring: { source: string; secret(reference: string): Promise<string> },
): RedisContext {
  return { config, source: wiring.source, server: () => resolveEndpoint(config, wiring.secret) }
}

const scratchRoot = ({ config }: RedisContext): string => config.scratchDir ?? tmpdir()

/** Returns the directory in which one backup attempt inspects its RDB file. */
export const inspectionDir = (work: RedisContext, id: string, attempt: number): string =>
  join(scratchRoot(work), `holdfast-look-${work.source}-${id}-${attempt}`)

/** Returns the path at which a recovery point's saved RDB file is kept until the upload. */
export const savedRdbPath = (work: RedisContext, id: string): string => join(scratchRoot(work), `holdfast-saved-${work.source}-${id}.rdb`)

/** Returns the default directory for a restore in place. */
export const defaultRestoreDir = (work: RedisContext, id: string): string =>
  join(scratchRoot(work), `holdfast-restore-${work.source}-${id}`)
