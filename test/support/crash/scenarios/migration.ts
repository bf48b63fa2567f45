/** Crash scenario for a migration: it must either complete or be rolled back entirely. */
import { findProgram } from '../../../../scripts/toolbox/find.ts'
import { run } from '../../../../src/util/process/run.ts'
import { formatErrorChain } from '../../../../scripts/error-chain.ts'
import { uniqueId, type Scenario } from '../scenario.ts'
import { commonProblems, listPointIds, workflowStarter, type SetMember } from './common.ts'

const NAME = 'renumber'
const KEY = 'version'

const ldb = (path: unknown, ...args: string[]) => [findProgram('ldb'), `--db=${String(path)}`, ...args]

/** Configures a migration that writes `{schemaVersion}` to the store. */
export const migrationSettings = ({ path }: Record<string, unknown>) => ({
  [NAME]: { run: ldb(path, 'put', KEY, '{schemaVersion}'), check: ldb(path, 'get', KEY) },
})

export const migration = (member: SetMember): Scenario => ({
  name: 'migrate',
  lane: member.lane,
  // The effects of a killed migration are unknown, so the run rolls it back and reports a failure.
  mayFail: /the migration failed: .* was restored from/s,
  async prepare() {
    const { lane, source, sample } = member
    const { path } = sample.config
    const [old, next] = [uniqueId('old'), uniqueId('next')]
    await call(ldb(path, 'put', KEY, old))
    const before = new Set(await listPointIds(member))
    return {
      start: workflowStarter(lane, 'migrate', { source, schemaVersion: next, run: NAME, requestedBy: 'crash' }),
      async compare(crashed) {
        const now = await call(ldb(path, 'get', KEY))
        const expected = 'value' in crashed.outcome ? next : old
        const fresh = (await listPointIds(member)).filter((id) => !before.has(id))
        return [
          ...(now === expected
            ? []
            : [`the store is at ${now} instead of ${expected}; ${describeOutcome(crashed.outcome)}`]),
          ...(fresh.length === 1 && fresh[0]?.endsWith('_pre_migration')
            ? []
            : [`new points: ${fresh.join(', ') || 'none'}`]),
          ...(await commonProblems(member, crashed, { fresh })),
        ]
      },
    }
  },
})

const describeOutcome = (outcome: { value: unknown } | { error: unknown }): string =>
  'error' in outcome ? `the run failed: ${formatErrorChain(outcome.error)}` : 'the run succeeded'

async function call([program = '', ...args]: string[]): Promise<string> {
  return (await run({ program, args })).stdout.trim()
}
