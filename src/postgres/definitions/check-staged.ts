/** Compares the definitions of a staging database on a live server with the backup's. */
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { withDatabase } from '../connection/conninfo.ts'
import { parseContents, rewriteContents, type TocEntry } from '../backup/dump-toc.ts'
import { readDatabaseInfo, readRecordedSource } from '../dump/database-info.ts'
import { measureDump } from '../dump/dump-stats.ts'
import { restoredArchiveCommand } from '../dump/pg-dump.ts'
import { type LoadJob, skipOutsideSelection, STANDBY_SCHEMA } from '../load/load-job.ts'
import type { LoadPlan } from '../load/load-plan.ts'
import { createRewriter } from '../load/rewrite-dump.ts'
import {
  type DefinitionDifference,
  diffDefinitions,
  FORCED_ROW_SECURITY,
  listDefinitions,
  toDefinitionsCheck,
} from './list-definitions.ts'
import { removePrintingDifferences } from './reprint.ts'

/** A load into a live server, and the header and table of contents of its archive. */
interface StagedLoad {
  load: LoadJob
  plan: LoadPlan
  contents: Buffer
  /** If set, only the entries of these kinds are compared. */
  kinds?: ReadonlySet<string>
}

/** The kinds of object that are complete only when the administrator has assigned the owners. */
const HANDED_OVER_KINDS = ['ACL', 'DEFAULT ACL', 'COMMENT', 'EVENT TRIGGER', 'SCHEMA', FORCED_ROW_SECURITY]
const isHandedOver = ({ type, definition }: DefinitionDifference): boolean =>
  type === 'owner' || HANDED_OVER_KINDS.includes(definition.kind)

/** Returns one check for row security, which no option may waive, and one for the other definitions. */
function toChecks(differences: readonly DefinitionDifference[]): VerificationCheck[] {
  const { security = [], others = [] } = Object.groupBy(differences, ({ definition }) =>
    /^POLICY$|ROW SECURITY$/.test(definition.kind) ? 'security' : 'others',
  )
  return [{ ...toDefinitionsCheck(security), id: 'row-security', name: 'row security' }, toDefinitionsCheck(others)]
}

async function diffWithBackup({ load, plan, contents, kinds }: StagedLoad, dumped: readonly TocEntry[]) {
  const isRecord = ({ schema, name }: TocEntry) => [schema, name.replace(/^SCHEMA /, '')].includes(STANDBY_SCHEMA)
  const found = load.isStandby ? dumped.filter((entry) => !isRecord(entry)) : dumped
  const { shouldSkip } = skipOutsideSelection(load)
  const entries = parseContents(rewriteContents(contents, await createRewriter(load))).filter(
    (entry) => !shouldSkip?.(entry),
  )
  const optional = new Set([...plan.optional].map(({ id }) => id))
  // The name of a user mapping has its role, and only that role can read its options.
  const all = diffDefinitions(listDefinitions(entries), listDefinitions(found)).filter(
    ({ definition }) => definition.kind !== 'USER MAPPING' && (kinds?.has(definition.entry.kind) ?? true),
  )
  const isRefused = ({ type, definition }: DefinitionDifference) =>
    type === 'missing' && optional.has(definition.entry.id)
  const refused = new Set(all.filter(isRefused).map(({ definition }) => definition.entry))
  return {
    entries: entries.filter((entry) => !refused.has(entry)),
    differences: all.filter((difference) => !isRefused(difference)),
  }
}

/**
 * Compares all definitions apart from owners, privileges and comments, while the login of the load owns the objects.
 *
 * @param found - The entries of a dump of the staging database.
 */
export async function checkLoadedDefinitions(
  staged: StagedLoad,
  found: readonly TocEntry[],
): Promise<VerificationCheck[]> {
  const { entries, differences } = await diffWithBackup(staged, found)
  const loaded = differences.filter((difference) => !isHandedOver(difference))
  return toChecks(await removePrintingDifferences(staged.load, { contents: staged.contents, entries }, loaded))
}

/** Names every object that a load with known failures lacks, except for the objects that the plan has named. */
export async function listMissingObjects(staged: StagedLoad, found: readonly TocEntry[]): Promise<string[]> {
  const { differences } = await diffWithBackup(staged, found)
  return differences
    .filter((difference) => difference.type === 'missing' && !isHandedOver(difference))
    .map(({ definition }) => definition.label)
}

/**
 * Compares the owners, privileges and comments. The server must have the source's major version, and the roles their
 * own names.
 */
export async function checkHandedOverDefinitions(staged: StagedLoad): Promise<VerificationCheck[]> {
  return toChecks((await diffWithBackup(staged, await dumpDefinitions(staged.load))).differences.filter(isHandedOver))
}

/** Returns the entries of a dump of the loaded database, without its rows. */
export async function dumpDefinitions(load: LoadJob): Promise<readonly TocEntry[]> {
  const connection = withDatabase(load.connection, load.database)
  const options = { ...load, connection, info: await readDatabaseInfo(connection), applicationName: 'holdfast verify' }
  const dump = await restoredArchiveCommand(options, readRecordedSource(load.manifest).selection)
  return (await measureDump({ ...dump, args: [...dump.args, '--schema-only'] }, load.signal)).entries
}
