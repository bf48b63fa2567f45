/** Formats a planned repair as a script for psql 14 or newer. It runs the steps of write-changes.ts, in the same order. */
import { createReadStream } from 'node:fs'
import { printable } from '../../core/format.ts'
import type { Warning } from '../../core/warnings.ts'
import { SET_SESSION_SQL } from '../../postgres/connection/session-settings.ts'
import { ENTER_OWNER_SQL, LEAVE_OWNER_SQL } from '../../postgres/privileges/run-as-owner.ts'
import { LIVE_LOCK_TIMEOUT, SESSION_SETTINGS_SQL } from '../../postgres/restore/restore-sessions.ts'
import { quoteIdentifier, quoteLiteral } from '../../postgres/sql/quote.ts'
import { PARTS_WITH_USER_CODE_SQL } from '../tables/choose-strategy.ts'
import { findLiveTriggers, OVERFILLED_TABLES_SQL } from '../tables/triggers.ts'
import { CHANGE_COLUMNS, isDestructive } from './change-set.ts'
import { buildConflictsSql, buildCountsSql } from './conflicts.ts'
import { buildDecisionSteps, type DecisionStep, type RepairedTable } from './decide-changes.ts'
import { FOUND_COLUMNS, type Lookup, nameTempTable, PROBE_COLUMNS } from './lookups.ts'
import { buildLockingLookupSql, LOOKUP_SETTINGS } from './run-decisions.ts'
import { buildBlock, buildExecute, buildIfRows, buildRefusal, buildTextArray, formatComment } from './script-syntax.ts'
import type { StagedRepair } from './write-changes.ts'
import { buildCheckSteps, buildWriteStatements, hasBypassedTriggers } from './write-statements.ts'

/** Everything that a script needs from the two databases. */
export interface ScriptPlan extends Pick<StagedRepair, 'tables' | 'hasAllEffects' | 'lostTables'> {
  /** The unquoted name of the role that owns all repaired tables. */
  owner: string
  /** If false, the triggers of the tables do not fire. */
  triggers: boolean
  /** The result of `buildScriptGuards`. */
  guards: { database: string; session: string[]; definitions: string[] }
  /** The statements that advance restarted sequences. */
  sequences: string[]
  triggerSwitches: { disable: string[]; enable: string[] }
  /** The parts of the mistake that are known to remain. */
  warnings: Warning[]
  notes?: string[]
}

const NO_SAFETY_BACKUP = 'This script takes no safety backup.'

/** Yields the script in UTF-8. Its memory does not grow with the number of rows. */
export async function* streamScript(plan: ScriptPlan): AsyncGenerator<string | Buffer> {
  const toText = (lines: readonly string[]) => `${lines.join('\n')}\n`
  yield toText(formatOpening(plan))
  for (const { staged, changes, existing } of plan.tables) {
    yield toText([
      '',
      formatComment(`The rows of ${existing.name} before and after the mistake: ${changes.columns.join(', ')}`),
      `create table ${staged} (marker text, ${CHANGE_COLUMNS});`,
      `copy ${staged} from stdin;`,
    ])
    yield* markLines(createReadStream(changes.path))
    yield toText([
      '\\.',
      `alter table ${staged} drop column marker;`,
      `analyze ${staged} (id, before_rank, after_rank, is_selected);`,
    ])
  }
  yield toText([...formatRepair(plan), ...formatReport(plan)])
}

const MARKER = Buffer.from('--\t')

/**
 * Starts each line of COPY text with a column that has `--`. No row can then end the data, and each row is only a
 * comment for a psql that continues after a failed COPY. The text format has no line breaks within a row.
 */
async function* markLines(chunks: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
  let isLineStart = true
  for await (const chunk of chunks) {
    const parts: Buffer[] = []
    for (let start = 0; start < chunk.length; ) {
      const end = chunk.indexOf('\n', start) + 1 || chunk.length
      if (isLineStart) parts.push(MARKER)
      parts.push(chunk.subarray(start, end))
      isLineStart = chunk[end - 1] === 0x0a
      start = end
    }
    yield Buffer.concat(parts)
  }
}

const listIncluded = ({ tables }: ScriptPlan): RepairedTable[] => tables.filter(({ isIncluded }) => isIncluded)

/** No name precedes the encoding, because psql could otherwise misread a quote. */
const formatOpening = (plan: ScriptPlan): string[] => [
  `-- A repair, written by Holdfast. ${NO_SAFETY_BACKUP} It has restored rows in plain text.`,
  '-- Run it in a session of its own: psql -X -f FILE DATABASE_URL',
  '-- It is one transaction, and leaves alone the rows that conflict with later work.',
  '-- psql exits with 0 if the mistake is undone. Otherwise it exits with 3, and the error says whether it committed.',
  '\\set ON_ERROR_STOP on',
  '\\set ON_ERROR_ROLLBACK off',
  '\\set AUTOCOMMIT on',
  '\\set QUIET on',
  '\\set SHOW_CONTEXT never',
  '\\pset pager off',
  `set client_encoding = 'UTF8';`,
  'set standard_conforming_strings = on;',
  '',
  formatComment(`Database: ${plan.guards.database}`),
  formatComment(`Login: ${quoteIdentifier(plan.owner)}, or a member of that role without further rights`),
  ...listIncluded(plan).map(({ existing, changes: { counts } }) =>
    formatComment(
      `Rows of ${existing.name} to undo: ${counts.deleted} deleted, ${counts.updated} updated, ${counts.inserted} inserted`,
    ),
  ),
  ...[...plan.warnings.map(({ message }) => `Warning: ${message}`), ...(plan.notes ?? [])].map(formatComment),
  '',
  `\\echo ${NO_SAFETY_BACKUP}`,
  'begin isolation level read committed;',
  buildBlock(
    [SET_SESSION_SQL, SESSION_SETTINGS_SQL, `set lock_timeout = '${LIVE_LOCK_TIMEOUT}'`].map((sql) =>
      buildExecute(sql),
    ),
  ),
  buildBlock(plan.guards.session),
]

const formatRepair = (plan: ScriptPlan): string[] => [
  '',
  formatComment('Check that the tables are defined as they were when this script was written.'),
  buildBlock(plan.guards.definitions),
  '',
  formatComment('Lock the rows, and decide about each. This writes only temporary tables.'),
  buildBlock(buildSteps(buildDecisionSteps(plan.tables).steps, plan.owner)),
  ...(plan.sequences.length > 0
    ? [
        '',
        formatComment('Advance the restarted sequences.'),
        buildBlock(plan.sequences.map((sql) => buildExecute(sql))),
      ]
    : []),
  '',
  formatComment('Write the rows.'),
  buildBlock(buildWriteWithFallback(plan)),
  'commit;',
]

function buildSteps(steps: readonly DecisionStep[], owner: string): string[] {
  return steps.flatMap((step) => {
    if (typeof step === 'string') return buildExecute(step)
    if (!('repeat' in step)) return buildLookup(step, owner)
    const statements = step.repeat.flatMap((sql) => buildIfRows(sql, ['is_repeated := true;']))
    return ['loop', 'is_repeated := false;', ...statements, 'exit when not is_repeated;', 'end loop;']
  })
}

/** As in a copy-back, the table of another owner is read without a lock, and only if that runs no code of that owner. */
function buildLookup(lookup: Lookup, owner: string): string[] {
  const { table, into } = lookup
  const probes = nameTempTable()
  const refusal = buildRefusal(
    `only its owner can safely check the related rows of ${table.name}`,
    'Copy back without --sql.',
  )
  const search =
    table.bareOwner === owner
      ? [
          // The planner may need the owner's search path for the functions in an index.
          ...buildIfRows(
            PARTS_WITH_USER_CODE_SQL,
            [ENTER_OWNER_SQL, ...LOOKUP_SETTINGS].map((sql) => buildExecute(sql)),
            `using ${buildTextArray(table.tree)}`,
          ),
          buildExecute(buildLockingLookupSql(lookup, probes)),
          buildExecute(LEAVE_OWNER_SQL),
        ]
      : [
          ...buildIfRows(PARTS_WITH_USER_CODE_SQL, [refusal], `using ${buildTextArray(table.tree)}`),
          buildExecute(buildLockingLookupSql({ ...lookup, lock: undefined }, probes)),
        ]
  return [
    buildExecute(`create table ${into} (${FOUND_COLUMNS}); create table ${probes} (${PROBE_COLUMNS})`),
    buildExecute(LOOKUP_SETTINGS.join('; ')),
    ...buildIfRows(`insert into ${probes} ${lookup.probes}`, [buildExecute(`analyze ${probes} (id)`), ...search]),
    buildExecute(`drop table ${probes}; analyze ${into} (id, relation, address)`),
  ]
}

const listTriggers = (plan: ScriptPlan): string[] =>
  findLiveTriggers(listIncluded(plan).map(({ existing }) => existing)).names

/** The changes include what the triggers did during the mistake. If firing them would do that twice, they stay off. */
function buildWriteWithFallback(plan: ScriptPlan): string[] {
  const names = listTriggers(plan)
  const triggers = plan.triggers && !hasBypassedTriggers(plan.tables, plan.hasAllEffects)
  const attempt = buildWriteAndCheck(plan, triggers)
  if (!triggers || names.length === 0 || !plan.hasAllEffects) return attempt
  const note = `These triggers did not fire, because the repair includes their effects: ${names.join(', ')}`
  return [
    ...attempt,
    `exception when integrity_constraint_violation or ${CHANGED_BY_TRIGGER} then`,
    ...buildWriteAndCheck(plan, false),
    `raise info using message = ${quoteLiteral(printable(note))};`,
  ]
}

const CHANGED_BY_TRIGGER = 'triggered_data_change_violation'

const refuseTriggers = (plan: ScriptPlan, problem: string): string =>
  buildRefusal(
    `${problem}. These triggers can cause that: ${listTriggers(plan).join(', ') || 'those of foreign keys'}`,
    'Write the script again with --no-triggers, or get the rows in a new table with --into NAME.',
    CHANGED_BY_TRIGGER,
  )

function buildWriteAndCheck(plan: ScriptPlan, triggers: boolean): string[] {
  const tables = listIncluded(plan)
  const hasTriggers = listTriggers(plan).length > 0
  const lines = buildWrites(plan, tables, triggers)

  // An update that moves a row to another partition counts as an insert.
  if (triggers && hasTriggers) {
    const names = buildTextArray([...tables.map(({ existing }) => existing.name), ...plan.lostTables])
    const counts = tables.map(
      (table) => `(select c.returned + c.reverted + c.removed from (${buildCountsSql(table)}) c where c.returned > 0)`,
    )
    const refusal = refuseTriggers(plan, 'a table that has lost rows would get other rows too')
    lines.push(
      ...buildIfRows(
        OVERFILLED_TABLES_SQL,
        [refusal],
        `using ${names}, array[${[...counts, ...plan.lostTables.map(() => 0)].join(', ')}]`,
      ),
    )
  }

  // Only a trigger, or the action of a foreign key, can change a row after it was written.
  if (!hasTriggers && !tables.some(({ changes, children }) => children.length > 0 && isDestructive(changes)))
    return lines
  const ifDifferent = (then: (corrections: RepairedTable[]) => string[]) => {
    const checks = tables.map(buildCheckSteps)
    const corrections = checks.map(({ correction }) => correction)
    const differences = corrections.map(({ decided }) => `select from ${decided}`).join(' union all ')
    return [
      ...checks.flatMap(({ steps }) => buildSteps(steps, plan.owner)),
      ...buildIfRows(`${differences} limit 1`, then(corrections)),
    ]
  }
  return [
    ...lines,
    formatComment('Set the values again that a trigger has changed.'),
    ...ifDifferent((corrections) => [
      ...buildWrites(plan, corrections, false),
      ...ifDifferent(() => [refuseTriggers(plan, 'some rows would be missing or differ from the backup')]),
    ]),
  ]
}

/** Triggers run with the time zone and the search path of the login. */
function buildWrites(plan: ScriptPlan, tables: readonly RepairedTable[], triggers: boolean): string[] {
  const { disable, enable } = triggers ? { disable: [], enable: [] } : plan.triggerSwitches
  const run = (statements: readonly string[]) => statements.map((sql) => buildExecute(sql))
  return [
    ...run([...disable, 'set constraints all deferred', ENTER_OWNER_SQL]),
    ...buildWriteStatements(tables).flatMap(({ sql }) =>
      buildIfRows(sql, [refuseTriggers(plan, 'some rows would not be written')]),
    ),
    ...run(['set constraints all immediate', LEAVE_OWNER_SQL, ...enable]),
  ]
}

/** The report follows the commit, so that it never shows changes that were rolled back, and no lock waits for it. */
function formatReport(plan: ScriptPlan): string[] {
  const tables = listIncluded(plan)
  const nameOf = ({ existing }: RepairedTable) => `${quoteLiteral(existing.name)} as "table"`
  const counts = tables.map((table) => `select ${nameOf(table)}, c.* from (${buildCountsSql(table)}) c`)
  const conflicts = tables.map((table) => `select ${nameOf(table)}, c.* from (${buildConflictsSql(table)}) c`)
  const total = `select sum(c.conflicts) from (${counts.join('\nunion all ')}) c`
  const raise = (level: string, text: string) => `raise ${level} using message = ${quoteLiteral(printable(text))};`
  return [
    '',
    formatComment('Report the result.'),
    // After a rollback, the temporary tables are missing, so this statement fails.
    `select 'The repair is committed.' as holdfast_outcome, (${total}) > 0 as holdfast_has_conflicts \\gset`,
    '\\echo :holdfast_outcome',
    `${counts.join('\nunion all ')};`,
    '\\if :holdfast_has_conflicts',
    `${conflicts.join('\nunion all ')};`,
    '\\endif',
    buildBlock([
      ...(plan.notes ?? []).map((note) => raise('info', note)),
      ...plan.warnings.map(({ message }) => raise('warning', message)),
      buildExecute(total, 'into affected'),
      'if affected > 0 then',
      `raise 'The repair is committed, but the rows with a conflict stay as they are: %', affected;`,
      'end if;',
      ...(plan.warnings.length > 0
        ? [raise('exception', 'The repair is committed, but may be incomplete: see the warnings above')]
        : []),
    ]),
  ]
}
