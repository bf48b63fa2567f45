/** Live sequences that were restarted since the backup: they would hand out the keys of the rows that come back. */
import { HoldfastError } from '../core/errors.ts'
import { plural } from '../core/readable.ts'
import type { Plan } from './plan.ts'
import { countOf, type Sessions, valuesOf } from './sessions.ts'

/** Each with the statement that moves it past the restored one, and never back. */
async function restarted({ restored, live }: Sessions, { table }: Plan): Promise<{ name: string; advance: string }[]> {
  const found = []
  for (const name of new Set([...table.sequences, ...table.drawsFrom])) {
    const [oid] = await valuesOf<number>(live, 'select seqrelid from pg_sequence where seqrelid = to_regclass($1)', name)
    if (oid === undefined) continue
    const [last] = await valuesOf<string | null>(restored, 'select pg_sequence_last_value($1)', name)
    const isBehind = `from ${name} join pg_sequence on seqrelid = ${oid}
      where sign(${last}::numeric - last_value) = sign(seqincrement::numeric) or last_value = ${last} and not is_called`
    if ((await live.query(`select ${isBehind}`)).rowCount) found.push({ name, advance: `select setval(${oid}, ${last}) ${isBehind}` })
  }
  return found
}

/** Throws SOURCE_UNFIT if new rows seem to have the keys of old ones: whatever refers to an old row would get the new one. */
export async function refuseReusedKeys(sessions: Sessions, plan: Plan, changed: string): Promise<void> {
  const [sequence] = await restarted(sessions, plan)
  const count = sequence ? await countOf(sessions.restored, changed) : 0
  if (count === 0) return
  const why = `${sequence?.name} was restarted, and the live table has ${plural(count, 'other row')} under old keys`
  throw new HoldfastError('SOURCE_UNFIT', `Cannot merge the rows of ${plan.target}: ${why}`, {
    object: plan.target,
    next: 'give the new rows other keys, or get the old rows in a new table: --into NAME',
  })
}

/** No other session inserts at that moment. */
export async function advanceSequences(sessions: Sessions, plan: Plan): Promise<void> {
  if (plan.way === 'new table') return
  const lock = plan.way === 'merge' ? `lock table ${plan.target} in share row exclusive mode;` : ''
  for (const { advance } of await restarted(sessions, plan)) await sessions.live.query(`begin; ${lock} ${advance}; commit`)
}
