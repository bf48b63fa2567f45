/** How far the archived logs of sources lead, and their gaps: moments in them cannot be recovered. */
import { mapConcurrently } from '../catalog/concurrent.ts'
import type { Config } from '../config/schema.ts'
import { messageOf } from '../core/errors.ts'
import type { RecoveryWindows } from '../core/planning.ts'
import { createKeyedCache } from './memory.ts'
import type { ObservedWindows } from './objectives.ts'

/** Provides the drivers that report the recovery windows of archived WAL. */
export interface LogDrivers {
  /** Returns the part of a driver that only reads the repository. */
  repositoryDriver(source: string): Promise<{ window?(): Promise<RecoveryWindows>; capabilities?: { choices?: readonly string[] } }>
}

export interface WalInspection {
  /** The recovery windows by source. Omits sources that archive no WAL or could not be inspected. */
  seen: Map<string, ObservedWindows>
  problems: { key: string; message: string }[]
}

/** Listing an archive takes seconds and gaps rarely change, so results are cached for this long. */
const WAL_CACHE_MS = 600_000

export function createWalInspector({ repositoryDriver }: LogDrivers, config: Config): (now: number) => Promise<WalInspection> {
  const cached = createKeyedCache<{ seen?: ObservedWindows; problem?: string }>()

  const inspect = async (source: string, lookedAt: number) => {
    try {
      const found = await (await repositoryDriver(source)).window?.()
      return found ? { seen: { ...found, lookedAt } } : {}
    } catch (error) {
      return { problem: messageOf(error) }
    }
  }

  return async (now) => {
    const names = Object.keys(config.sources)
    const all = await mapConcurrently(names, (source) => cached(source, String(Math.floor(now / WAL_CACHE_MS)), () => inspect(source, now)))
    return {
      seen: new Map(all.flatMap(({ seen }, at) => (seen === undefined ? [] : [[names[at] ?? '', seen]]))),
      problems: all.flatMap(({ problem }, at) => (problem === undefined ? [] : [{ key: names[at] ?? '', message: problem }])),
    }
  }
}
