/** How far the archived logs of sources lead, and their gaps: moments in them cannot be recovered. */
import { mapConcurrently } from '../catalog/concurrent.ts'
import type { Config } from '../config/schema.ts'
import { messageOf } from '../core/errors.ts'
import type { Windows } from '../core/planning.ts'
import { createMemory } from './memory.ts'
import type { LogSeen } from './objectives.ts'

/** Provides the drivers that report the recovery windows of archived WAL. */
export interface LogDrivers {
  /** Returns the part of a driver that only reads the repository. */
  repositoryDriver(source: string): Promise<{ window?(): Promise<Windows>; capabilities?: { choices?: readonly string[] } }>
}

export interface LogsSeen {
  /** The recovery windows by source. Omits sources that archive no WAL or could not be inspected. */
  seen: Map<string, LogSeen>
  problems: { key: string; message: string }[]
}

/** Listing an archive takes seconds and gaps rarely change, so results are cached for this long. */
const EVERY_MS = 600_000

export function createLookAtLogs({ repositoryDriver }: LogDrivers, config: Config): (now: number) => Promise<LogsSeen> {
  const remembered = createMemory<{ seen?: LogSeen; problem?: string }>()

  const look = async (source: string, lookedAt: number) => {
    try {
      const found = await (await repositoryDriver(source)).window?.()
      return found ? { seen: { ...found, lookedAt } } : {}
    } catch (error) {
      return { problem: messageOf(error) }
    }
  }

  return async (now) => {
    const names = Object.keys(config.sources)
    const all = await mapConcurrently(names, (source) => remembered(source, String(Math.floor(now / EVERY_MS)), () => look(source, now)))
    return {
      seen: new Map(all.flatMap(({ seen }, at) => (seen === undefined ? [] : [[names[at] ?? '', seen]]))),
      problems: all.flatMap(({ problem }, at) => (problem === undefined ? [] : [{ key: names[at] ?? '', message: problem }])),
    }
  }
}
