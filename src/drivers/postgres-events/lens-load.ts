import { Readable } from 'node:stream'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { startChain } from '../../process/chain.ts'
import type { ArtifactSource } from '../driver.ts'
import { withClient } from '../postgres-common/connect.ts'
import { settingsSql } from '../postgres-common/content.ts'
import { patientEnvironment } from '../postgres-common/session.ts'
import { literal } from '../postgres-logical/facts.ts'
import type { ReadyEvents } from './config.ts'
import type { ChosenLens, Mode } from './lens-choice.ts'
import { type Asking, askForRows, NO_ROWS, psqlFor } from './live-rows.ts'
import { recordedLog } from './log.ts'
import { asText, quoted } from './names.ts'
import { type Rows, rowsOf } from './part-script.ts'
import { withoutTriggers } from './triggers.ts'

export interface LensLoad {
  config: ReadyEvents
  connection: string
  manifest: Manifest
  source: ArtifactSource
  lenses: ChosenLens[]
  mode: Mode
  signal: AbortSignal
}

export async function loadLenses(load: LensLoad): Promise<void> {
  const { config, connection, lenses, signal } = load
  const tables = lenses.flatMap((lens) => lens.tables)
  const { triggers, env } = await withClient(connection, {}, async (client) => ({
    triggers: await withoutTriggers(client, [...tables.map(({ name }) => name), quoted(config.events.watermarks.table)]),
    env: await patientEnvironment(client, connection),
  }))
  const rows = askForRows()
  const script = Readable.from(scriptOf(load, triggers, rows), { objectMode: false })
  const chain = startChain([psqlFor(config.binDir, env)], { stdin: script, signal })
  await rows.listen(chain.stdout)
  await chain.done
}

async function* scriptOf(load: LensLoad, triggers: { off: string; on: string }, live: Asking): AsyncGenerator<string | Buffer> {
  const { config, manifest, source, lenses, mode } = load
  const tables = lenses.flatMap((lens) => lens.tables.map(({ name }) => name))
  const columns = new Map<string, string>()
  yield `\\o /dev/null\nbegin;\n${settingsSql()};\n`
  yield `lock table ${[...tables, quoted(config.events.watermarks.table)].join(', ')} in share row exclusive mode;\n`
  yield `${triggers.off};\n`
  if (mode === 'replace') yield `truncate ${tables.join(', ')};\n`
  if (mode === 'empty') for (const name of tables) yield refuseUnless(`not exists (select from ${name})`, `${name} is not empty`)
  for (const lens of lenses)
    yield* rowsOf(
      await source.read(lens.artifact),
      new Set(lens.tables.map(({ name }) => name)),
      mode === 'upsert' ? upserted(lens) : straight(columns),
    )
  yield* rowsOf(await source.read(watermarksPart(manifest)), new Set([config.events.watermarks.table]), watermarkRows(load))
  // After an upsert the tables also contain live rows, so they cannot be compared with the manifest.
  if (mode !== 'upsert') for (const name of tables) yield* requireRows(name, columns.get(name) ?? '', manifest, live)
  for (const view of lenses.flatMap(({ views }) => views)) yield `refresh materialized view ${view};\n`
  yield `${triggers.on};\ncommit;\n`
}

function refuseUnless(condition: string, message: string): string {
  return `do $holdfast$ begin if not (${condition}) then raise exception using message = ${literal(message)}; end if; end $holdfast$;\n`
}

async function* requireRows(name: string, columns: string, { content }: Manifest, live: Asking): AsyncGenerator<string> {
  const message = `${name} differs from the manifest`
  yield live.ask(name, columns)
  const { rows, digest } = await live.answer()
  const expected = content?.tables[name] ?? NO_ROWS
  yield refuseUnless(String(rows === expected.rows && digest === expected.digest), message)
}

/** Copies rows directly into their table, and records each table's column list in `columns`. */
const straight = (columns: Map<string, string>): Rows => ({
  into: (table) => table,
  before: () => '',
  after(table, list) {
    columns.set(table, list)
    return ''
  },
  sequence: (name, value, called) => `select pg_catalog.setval('${name}', ${value}, ${called});`,
})

/** Copies rows into a temporary table, then upserts them by primary key. */
function upserted({ tables }: ChosenLens): Rows {
  const beside = (name: string) => `holdfast_${tables.findIndex((table) => table.name === name)}`
  return {
    into: (name) => `pg_temp.${beside(name)}`,
    before: (name) => `create temporary table ${beside(name)} (like ${name}) on commit drop;`,
    after(name, columns) {
      const key = tables.find((table) => table.name === name)?.key
      const list = columns.slice(1, -1)
      const set = list
        .split(', ')
        .filter((column) => !key?.columns.includes(column))
        .map((column) => `${column} = excluded.${column}`)
      const act = set.length > 0 ? `update set ${set.join(', ')}` : 'nothing'
      return `insert into ${name} ${columns} overriding system value select ${list} from pg_temp.${beside(name)} on conflict on constraint ${key?.constraint} do ${act};
drop table pg_temp.${beside(name)};`
    },
    // Never lower a sequence, because live rows may already use higher values.
    sequence: (name, value) =>
      `select pg_catalog.setval('${name}', greatest(${value}, (select last_value from ${name.replaceAll("''", "'")})), true);`,
  }
}

export function watermarksPart(manifest: Manifest): Artifact {
  const artifact = manifest.artifacts.find(({ role }) => role === 'watermarks')
  const object = `${manifest.source}/${manifest.id}`
  if (artifact) return artifact
  throw new HoldfastError(
    'SOURCE_UNFIT',
    `Cannot restore a lens from ${object}: it has no watermarks, so the lens would not know where to continue`,
    {
      object,
      next: 'restore the whole recovery point, or rebuild the lens from the events; add watermarks to the parts of the source for the next backup',
    },
  )
}

/**
 * Restores the watermarks of the selected projectors only. They are capped at the settled event number, because a projector would never
 * process an in-flight event below its watermark. After an upsert, restored and live rows are mixed, so watermarks may only decrease.
 */
function watermarkRows({ config, manifest, lenses, mode }: LensLoad): Rows {
  const { table, projector, sequence } = config.events.watermarks
  const [into, name, mark] = [quoted(table), quoted(projector), quoted(sequence)]
  const settled = recordedLog(manifest).settled
  const ours = `${asText(projector)} in (${lenses.map((lens) => literal(lens.projector)).join(', ')})`
  const least = `(select min(p.${mark}) from pg_temp.holdfast_watermarks p where p.${name} = ${into}.${name})`
  return {
    into: () => 'pg_temp.holdfast_watermarks',
    before: () => `create temporary table holdfast_watermarks (like ${into}) on commit drop;`,
    after: (_, columns) =>
      mode === 'upsert'
        ? `update ${into} set ${mark} = least(${mark}, ${settled}, coalesce(${least}, 0)) where ${ours};`
        : `update pg_temp.holdfast_watermarks set ${mark} = ${settled} where ${mark} > ${settled};
delete from ${into} where ${ours};
insert into ${into} ${columns} overriding system value select ${columns.slice(1, -1)} from pg_temp.holdfast_watermarks where ${ours};`,
    sequence: () => '',
  }
}
