/** Crash scenarios for the sample sources (Redis, NATS and so on): backup, verification and restore in place. */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import type { SampleSource } from '../../../../scripts/sources/sample.ts'
import type { WorkflowInput } from '../../../../src/contract/inputs.ts'
import type { RestoreReport } from '../../../../src/contract/results.ts'
import type { Scenario } from '../scenario.ts'
import type { CrashStage } from '../stage.ts'
import { ALL_SAMPLES } from '../../sources/index.ts'
import {
  backup,
  checkRestoreBackups,
  commonProblems,
  ensurePoint,
  listPointIds,
  scenarioName,
  workflowStarter,
  type SourceUnderTest,
  verifyRestore,
} from './common.ts'
import { readTargetFingerprint, workflowResult } from './restores.ts'

export interface SampleLane {
  backup: Scenario
  verifyRestore: Scenario
  restoreInPlace: Scenario
}

export async function openSampleLane(stage: CrashStage, name: string): Promise<SampleLane> {
  const open = await ALL_SAMPLES[name]?.()
  if (!open) throw new Error(`there is no sample ${name}`)
  const dir = join(stage.stack.dir, 'sources', name)
  await mkdir(dir, { recursive: true, mode: 0o755 })
  const sample = await open(dir)
  stage.onClose(() => sample.close())
  // The test process also accesses the source.
  Object.assign(process.env, sample.env)
  const configure = (settings: Record<string, unknown>) => {
    settings['sources'] = {
      [name]: { driver: sample.driver, repository: 'hot', retention: { keepLast: 1_000 }, ...sample.config },
    }
    settings['failoverGroups'] = {}
  }
  const lane = await stage.openLane(name, configure, sample.env)
  const problems = async () => (await sample.leftovers()).map((leftover) => `leftover on ${name}: ${leftover}`)
  const subject: SourceUnderTest = { lane, source: name, kind: name, problems }
  return {
    backup: backup(subject),
    verifyRestore: verifyRestore(subject),
    restoreInPlace: restoreInPlace(subject, sample),
  }
}

/** Restore options that a source needs in order to overwrite existing data, keyed by source name. */
const OVERWRITE_OPTIONS: Readonly<Record<string, Pick<WorkflowInput<'restore'>, 'mode'>>> = {
  temporal: { mode: 'replace' },
}

/**
 * Crash scenario for a restore in place. It must undo the changes made after the backup, and take exactly one safety
 * backup.
 */
function restoreInPlace(subject: SourceUnderTest, sample: SampleSource): Scenario {
  let contentsAtBackup: string | undefined
  return {
    name: scenarioName('restore in-place', subject),
    lane: subject.lane,
    async prepare() {
      const { lane, source } = subject
      // Every round ends with these contents, so the next round can apply its change again.
      contentsAtBackup ??= await sample.contents()
      const id = await ensurePoint(subject)
      await sample.change()
      const before = new Set(await listPointIds(subject))
      const confirm = await readTargetFingerprint(lane, source)
      return {
        start: workflowStarter(lane, 'restore', {
          source,
          recoveryPoint: id,
          inPlace: true,
          ...OVERWRITE_OPTIONS[source],
          confirm,
          requestedBy: 'crash',
        }),
        async compare(crashed) {
          const fresh = (await listPointIds(subject)).filter((pointId) => !before.has(pointId))
          const points = checkRestoreBackups(fresh, workflowResult<RestoreReport>(crashed))
          const content =
            (await sample.contents()) === contentsAtBackup
              ? []
              : [`${source} differs from its contents at backup ${id}`]
          return [...points, ...content, ...(await commonProblems(subject, crashed, { fresh }))]
        },
      }
    },
  }
}
