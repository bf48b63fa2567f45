/** What each step of the driver works with: the configuration, the server, and folders of this worker named by the point. */
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { RedisSourceConfig } from './config.ts'
import { type Server, serverOf } from './connect.ts'

export interface Work {
  config: RedisSourceConfig
  /** The name of the source. */
  source: string
  server(): Promise<Server>
}

export function workOf(config: RedisSourceConfig, wiring: { source: string; secret(reference: string): Promise<string> }): Work {
  return { config, source: wiring.source, server: () => serverOf(config, wiring.secret) }
}

const root = ({ config }: Work): string => config.scratchDir ?? tmpdir()

/** Returns the directory in which one backup attempt inspects its RDB file. */
export const lookDir = (work: Work, id: string, attempt: number): string =>
  join(root(work), `holdfast-look-${work.source}-${id}-${attempt}`)

/** Returns the path at which a recovery point's saved RDB file is kept until the upload. */
export const savedFile = (work: Work, id: string): string => join(root(work), `holdfast-saved-${work.source}-${id}.rdb`)

/** Returns the default directory for a restore in place. */
export const besideDir = (work: Work, id: string): string => join(root(work), `holdfast-restore-${work.source}-${id}`)
