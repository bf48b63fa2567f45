/** The list of benchmarks, grouped by the servers that they share. */
import type { Bench } from './bench.ts'
import { benchCost } from './cost.ts'
import { benchDay, DAY_PARTS } from './day.ts'
import { benchEvents } from './events.ts'
import { benchLogical } from './logical.ts'
import { benchMemory, MEMORY_PARTS } from './memory.ts'
import { benchPhysicalBackup } from './physical.ts'
import { benchReaders } from './readers.ts'
import { benchRestic, RESTIC_PARTS } from './restic.ts'
import { benchLogicalRestore, benchPhysicalRestore } from './restores.ts'
import { benchScale } from './scale.ts'
import { benchServerRestore } from './server-restore.ts'
import { startSource } from './source.ts'
import { benchSpeed, SPEED_PARTS } from './speed.ts'
import { startBenchStack } from './stack.ts'
import { benchStatus } from './status.ts'
import { benchTenants } from './tenants.ts'
import { benchWarmStandby } from './warm-standby.ts'
import { benchRepair, REPAIR_PARTS } from './repair.ts'
import { benchUndo, UNDO_PARTS } from './undo.ts'
import { benchWal } from './wal.ts'
import { benchYear } from './year.ts'
import { benchGrowth } from './growth.ts'

export interface BenchGroup {
  parts: readonly string[]
  run(bench: Bench, selected: readonly string[]): Promise<void>
}

export const GROUPS: readonly BenchGroup[] = [
  {
    parts: ['logical', 'readers', 'physical', 'verify', 'load'],
    async run(bench, selected) {
      const [logical, readers, physical, verify] = ['logical', 'readers', 'physical', 'verify'].map((part) =>
        selected.includes(part),
      )
      const source = await startSource(bench)
      if (logical) await benchLogical(bench, source)
      if (readers) await benchReaders(bench, source)
      if (physical) await benchPhysicalBackup(bench, source)
      if (physical || verify)
        await benchPhysicalRestore(bench, source, { restore: physical ?? false, verify: verify ?? false })
      if (selected.includes('load')) await benchLogicalRestore(bench, source)
    },
  },
  { parts: ['server'], run: async (bench) => benchServerRestore(bench, await startSource(bench)) },
  { parts: SPEED_PARTS, run: benchSpeed },
  { parts: ['tenants'], run: benchTenants },
  { parts: RESTIC_PARTS, run: benchRestic },
  { parts: DAY_PARTS, run: benchDay },
  { parts: ['warm-standby'], run: benchWarmStandby },
  { parts: REPAIR_PARTS, run: benchRepair },
  { parts: UNDO_PARTS, run: benchUndo },
  { parts: ['wal'], run: benchWal },
  { parts: ['year'], run: benchYear },
  { parts: ['growth'], run: benchGrowth },
  { parts: MEMORY_PARTS, run: benchMemory },
  { parts: ['status'], run: benchStatus },
  { parts: ['cost'], run: benchCost },
  { parts: ['scale'], run: benchScale },
  { parts: ['events'], run: async (bench) => benchEvents(bench, await startBenchStack(bench)) },
]

export const PARTS: readonly string[] = GROUPS.flatMap(({ parts }) => parts)
