import { Readable } from 'node:stream'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { startChain } from '../../process/chain.ts'
import type { ArtifactSource } from '../driver.ts'
import { withClient } from '../postgres-common/connect.ts'
import { digestSettingsSql } from '../postgres-common/content.ts'
import { longRunningEnvironment } from '../postgres-common/session.ts'
import { quoteLiteral } from '../postgres-logical/facts.ts'
import type { ResolvedEventsConfig } from './config.ts'
import type { SelectedLens, LensRestoreMode } from './lens-choice.ts'
import { type PsqlDigester, createPsqlDigester, EMPTY_TABLE_DIGEST, psqlScriptCommand } from './live-rows.ts'
import { readRecordedLog } from './log.ts'
import { columnAsText, quoteQualifiedName } from './names.ts'
import { type CopyHooks, generateCopyStatements } from './part-script.ts'
import { buildTriggerToggles } from './triggers.ts'

export interface LensLoadOptions {
  config: ResolvedEventsConfig
  connection: string
  manifest: Manifest
  source: ArtifactSource
  lenses: SelectedLens[]
  mode: LensRestoreMode
  signal: AbortSignal
}

export async function loadLenses(load: LensLoadOptions): Promise<void> {
  const { config, connection, lenses, signal } = load
  const tables = lenses.flatMap((lens) => lens.tables)
  const { triggers, env } = await withClient(connection, {}, async (client) => ({
    triggers: await buildTriggerToggles(client, [...tables.map(({ name }) => name), quoteQualifiedName(config.events.watermarks.table)]),
    env: await longRunningEnvironment(client, connection),
  }))
  const rows = createPsqlDigester()
  const script = Readable.from(generateLoadScript(load, triggers, rows), { objectMode: false })
  const chain = startChain([psqlScriptCommand(config.binDir, env)], { stdin: script, signal })
  await rows.listen(chain.stdout)
  await chain.done
}

async function* generateLoadScript(
  load: LensLoadOptions,
  triggers: { off: string; on: string },
  digester: PsqlDigester,
): AsyncGenerator<string | Buffer> {
  const { config, manifest, source, lenses, mode } = load
  const tables = lenses.flatMap((lens) => lens.tables.map(({ name }) => name))
  const columns = new Map<string, string>()
  yield `\\o /dev/null\nbegin;\n${digestSettingsSql()};\n`
  yield `lock table ${[...tables, quoteQualifiedName(config.events.watermarks.table)].join(', ')} in share row exclusive mode;\n`
  yield `${triggers.off};\n`
  if (mode === 'replace') yield `truncate ${tables.join(', ')};\n`
  if (mode === 'empty') for (const name of tables) yield assertionSql(`not exists (select from ${name})`, `${name} is not empty`)
  for (const lens of lenses)
    yield* generateCopyStatements(
      await source.read(lens.artifact),
      new Set(lens.tables.map(({ name }) => name)),
      mode === 'upsert' ? upsertHooks(lens) : directCopyHooks(columns),
    )
  yield* generateCopyStatements(
    await source.read(requireWatermarksArtifact(manifest)),
    new Set([config.events.watermarks.table]),
    watermarkHooks(load),
  )
  // After an upsert the tables also contain live rows, so they cannot be compared with the manifest.
  if (mode !== 'upsert') for (const name of tables) yield* verifyRowsSql(name, columns.get(name) ?? '', manifest, digester)
  for (const view of lenses.flatMap(({ views }) => views)) yield `refresh materialized view ${view};\n`
  yield `${triggers.on};\ncommit;\n`
}

function assertionSql(condition: string, message: string): string {
  return `do $holdfast$ begin if not (${condition}) then raise exception using message = ${quoteLiteral(message)}; end if; end $holdfast$;\n`
}

async function* verifyRowsSql(name: string, columns: string, { content }: Manifest, digester: PsqlDigester): AsyncGenerator<string> {
  const message = `${name} differs from the manifest`
  yield digester.ask(name, columns)
  const { rows, digest } = await digester.answer()
  const expected = content?.tables[name] ?? EMPTY_TABLE_DIGEST
  yield assertionSql(String(rows === expected.rows && digest === expected.digest), message)
}

/** Copies rows directly into their table, and records each table's column list in `columns`. */
const directCopyHooks = (columns: Map<string, string>): CopyHooks => ({
  into: (table) => table,
  before: () => '',
  after(table, list) {
    columns.set(table, list)
    return ''
  },
  sequence: (name, value, called) => `select pg_catalog.setval('${name}', ${value}, ${called});`,
})

/** Copies rows into a temporary table, then upserts them by primary key. */
function upsertHooks({ tables }: SelectedLens): CopyHooks {
  const tempTable = (name: string) => `holdfast_${tables.findIndex((table) => table.name === name)}`
  return {
    into: (name) => `pg_temp.${tempTable(name)}`,
    before: (name) => `create temporary table ${tempTable(name)} (like ${name}) on commit drop;`,
    after(name, columns) {
      const key = tables.find((table) => table.name === name)?.key
      const list = columns.slice(1, -1)
      const set = list
        .split(', ')
        .filter((column) => !key?.columns.includes(column))
        .map((column) => `${column} = excluded.${column}`)
      const act = set.length > 0 ? `update set ${set.join(', ')}` : 'nothing'
      return `insert into ${name} ${columns} overriding system value select ${list} from pg_temp.${tempTable(name)} on conflict on constraint ${key?.constraint} do ${act};
drop table pg_temp.${tempTable(name)};`
    },
    // Never lower a sequence, because live rows may already use higher values.
    sequence: (name, value) =>
      `select pg_catalog.setval('${name}', greatest(${value}, (select last_value from ${name.replaceAll("''", "'")})), true);`,
  }
}

export function requireWatermarksArtifact(manifest: Manifest): Artifact {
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
function watermarkHooks({ config, manifest, lenses, mode }: LensLoadOptions): CopyHooks {
  const { table, projector, sequence } = config.events.watermarks
  const [into, name, mark] = [quoteQualifiedName(table), quoteQualifiedName(projector), quoteQualifiedName(sequence)]
  const settled = readRecordedLog(manifest).settled
  const ours = `${columnAsText(projector)} in (${lenses.map((lens) => quoteLiteral(lens.projector)).join(', ')})`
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
