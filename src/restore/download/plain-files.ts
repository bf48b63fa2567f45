/** Downloads the artifacts of a recovery point as plain files, and generates the commands that load them by hand. */
import { mkdir, rename, rm, writeFile } from 'node:fs/promises'
import { dirname, join, relative, resolve } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { SqlFormat } from '../../core/points/sql-formats.ts'
import { listRecordedExtensions } from '../../postgres/extensions.ts'
import { readSegments } from '../../repository/delta/segments.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { Progress } from '../../core/progress.ts'
import { listOwnerCheckCommands } from '../../drivers/files/owners.ts'
import { createArchiveFile, findSplitArchive, readContents } from '../../postgres/dump/split-archive.ts'
import { CONFIGURATION } from '../../drivers/postgres-physical/external-configuration.ts'
import { prepareSqlScript, type SqlScript } from './sql-script.ts'
import { getFormat } from '../../drivers/registry.ts'
import { listWorkObjectQueries } from '../../postgres/backup/work-objects.ts'

export interface OfflineTarget {
  /** The target directory, which the restore creates. */
  into: string
  /** Writes a PostgreSQL dump as this SQL script instead of an archive. */
  format?: SqlFormat
  onProgress(progress: Progress): void
}

/** Decrypts the artifacts into a directory. Returns the paths and the commands to run next. */
export async function restoreFiles(
  manifest: Manifest,
  source: ArtifactSource,
  { into, format, onProgress }: OfflineTarget,
) {
  const files: string[] = []
  const pieces = findSplitArchive(manifest)
  const script = format && (await prepareSqlScript(manifest, format))
  if (script) {
    const file = join(into, script.name)
    onProgress({ phase: `download ${script.name}` })
    await writeCompleteFile(file, script.read(source))
    files.push(file)
  } else if (pieces) {
    const file = join(into, 'database')
    onProgress({ phase: 'download database' })
    const download = await createArchiveFile(pieces, await readContents(pieces, source), source, file)
    await download()
    files.push(file)
  }
  for (const { part, key, segments } of listPlainFiles(script?.others ?? pieces?.others ?? manifest.artifacts)) {
    const file = resolveArtifactPath({ part, key }, into)
    onProgress({
      phase: `download ${part}`,
      totalBytes: segments.reduce((sum, { storedBytes }) => sum + storedBytes, 0),
    })
    await mkdir(dirname(file), { recursive: true, mode: 0o700 })
    await (segments.length === 1
      ? source.toFile(segments[0], file)
      : writeCompleteFile(file, readSegments(source, segments)))
    files.push(file)
  }
  return { files, next: listManualSteps(manifest, into, script) }
}

/** A downloaded file, and the artifacts whose contents it consists of. `key` is the first artifact's key. */
type PlainFile = Pick<Artifact, 'part' | 'key'> & { segments: [Artifact, ...Artifact[]] }

/** Lists the files to download. The segments of a folder's tar archive become one file. */
export function listPlainFiles(artifacts: readonly Artifact[]): PlainFile[] {
  const files = new Map<string, PlainFile>()
  for (const artifact of artifacts) {
    const part = artifact.role === 'tree' ? artifact.part.replace(/\/\d+$/, '') : artifact.part
    const file = files.get(part)
    if (file) file.segments.push(artifact)
    else files.set(part, { part, key: artifact.key, segments: [artifact] })
  }
  return [...files.values()]
}

/** Writes to a temporary name first, so that `file` is never incomplete. */
async function writeCompleteFile(file: string, content: AsyncIterable<Buffer>): Promise<void> {
  const partial = `${file}.partial`
  try {
    await writeFile(partial, content, { mode: 0o600 })
    await rename(partial, file)
  } finally {
    await rm(partial, { force: true })
  }
}

/**
 * Returns the absolute path of an artifact's file in the directory `into`.
 *
 * @throws INTEGRITY if the artifact's name points outside that directory.
 */
export function resolveArtifactPath({ part, key }: Pick<Artifact, 'part' | 'key'>, into: string): string {
  const file = resolve(into, part)
  if (relative(into, file).startsWith('..') || file === into)
    throw errors.integrity(`the part ${key} refers to a file outside its folder`, { object: key })
  return file
}

interface DumpConsistency {
  database?: { name?: string }
  selection?: { tables?: string[] }
}

const DUMP_INSTRUCTIONS =
  '# Set PGHOST, PGPORT and PGUSER to a superuser of the new server, then run these commands as the owner of the files. Errors about existing roles are harmless'

/**
 * Returns the commands that load a PostgreSQL dump, in order. They expect PGHOST, PGPORT and PGUSER to point to the new
 * server.
 */
export function listDumpLoadCommands(
  manifest: Pick<Manifest, 'artifacts' | 'consistency'> & Partial<Pick<Manifest, 'versions'>>,
  into: string,
  script?: Pick<SqlScript, 'format' | 'name'>,
): string[] {
  const { artifacts, consistency } = manifest
  const { database, selection } = consistency as DumpConsistency
  const name = quoteShellArg(database?.name ?? 'restored')
  const file = (role: string) => {
    const found = artifacts.find((artifact) => artifact.role === role)
    return found && quoteShellArg(join(into, found.part))
  }
  const [globals, imported, corrections, validations] = ['globals', 'plain', 'corrections', 'validations'].map(file)
  const archive = quoteShellArg(join(into, 'database'))
  const loadRoles = globals ? [`psql -X -d postgres -f ${globals}`] : []
  const { before: prepare, after } = listExtensionCommands({ versions: manifest.versions ?? {} }, name)
  // The definitions that pg_dump omits must be in place before the rows are loaded.
  const correct = corrections ? [`psql -X -q -d ${name} -f ${corrections}`] : []
  const before = [...prepare, ...correct]
  if (validations) after.push(`psql -X -q -d ${name} -f ${validations}`)
  const createdb = `createdb ${name}`
  const sql = script ? quoteShellArg(join(into, script.name)) : imported
  if (sql) {
    const psql = `psql -X -q -o /dev/null -d ${name}`
    if (script?.format === 'schema') return [...loadRoles, createdb, `${psql} -f ${sql}`, ...correct]
    if (script?.format !== 'data')
      return [...loadRoles, createdb, ...prepare, `${psql} -f ${sql}`, ...correct, ...after]
    // The tables are not sorted by their foreign keys, and triggers must not fire a second time.
    const loadRows = `${psql} -c 'set session_replication_role = replica' -f ${sql}`
    return [
      '# The tables must exist and be empty. Refresh materialized views afterwards',
      ...prepare,
      loadRows,
      ...after,
    ]
  }
  const restore = (...options: string[]) => ['pg_restore', ...options, `--dbname=${name}`, archive].join(' ')
  const section = before.length > 0 ? ['--section=pre-data'] : []
  const first = selection?.tables?.length
    ? [createdb, restore(...section)]
    : [['pg_restore --create', ...section, '--dbname=postgres', archive].join(' ')]
  const rest = before.length > 0 ? [...before, restore('--section=data --section=post-data')] : []
  return [...loadRoles, ...first, ...rest, ...after]
}

/**
 * Returns the commands that a dump's extensions need before and after its rows are loaded. `database` is quoted for the
 * shell.
 */
function listExtensionCommands(manifest: Pick<Manifest, 'versions'>, database: string) {
  const extensions = listRecordedExtensions(manifest)
  // The manifest does not record the schema of an extension, so these commands rely on the database's search path.
  const psql = (sql: string | undefined) =>
    sql
      ? [`psql -X -q -d ${database} -c ${quoteShellArg(sql.replaceAll('@extschema@.', '').replace(/\s+/g, ' '))}`]
      : []
  const dropWorkObjects = listWorkObjectQueries(manifest).flatMap((sql) =>
    psql(
      `do $$ declare work record; begin for work in ${sql} loop execute work.statement; raise notice 'dropped the work object: %', work.name; end loop; end $$`,
    ),
  )
  return {
    before: extensions.flatMap(({ name, beforeLoad }) =>
      psql(beforeLoad && `create extension if not exists ${name}; ${beforeLoad}`),
    ),
    after: [
      ...dropWorkObjects,
      ...extensions.flatMap(({ afterLoad, startJobs }) => [afterLoad, startJobs].flatMap(psql)),
    ],
  }
}

/**
 * Returns a comment for each extension that needs a preloaded library or the source's version on the new server, or
 * that is known to lose something in a dump.
 */
const listExtensionRequirements = (manifest: Manifest): string[] =>
  listRecordedExtensions(manifest).flatMap(({ name, version, preload, needsSameVersion, dumpLoss }) => [
    ...(dumpLoss
      ? [`# A dump may not preserve ${dumpLoss.types?.join(', ') ?? 'the objects'} of ${name}: ${dumpLoss.effect}`]
      : []),
    ...(preload ? [`# The new server needs ${preload} in shared_preload_libraries`] : []),
    ...(needsSameVersion
      ? [`# The new server's default version of ${name} must be that of the source: ${version}`]
      : []),
  ])

/** The heading of the manual restore section in every driver's manual. */
export const MANUAL_RESTORE_HEADING = 'Manual restore without Holdfast'
const TAR = "tar --extract --same-permissions --acls --xattrs --xattrs-include='*'"

/** Returns the commands that extract a backup of the `files` driver. Only root can restore file ownership. */
function listExtractCommands(manifest: Manifest, into: string): string[] {
  const [found] = listPlainFiles(manifest.artifacts.filter(({ role }) => role === 'tree'))
  if (!found) return []
  const file = quoteShellArg(join(into, found.part))
  const tree = quoteShellArg(join(into, 'tree'))
  const isGpg = found.segments[0]['inner'] === 'gpg'
  const open = isGpg
    ? `gpg --decrypt ${file} | zstd -d | ${TAR} --directory=${tree}`
    : `${TAR} --directory=${tree} --file=${file}`
  return [...listOwnerCheckCommands(manifest), `mkdir ${tree}`, open]
}

/**
 * Returns the manual restore instruction for a backup of the `command` driver. The user must fill in `<program>`,
 * because an offline restore cannot read the program's name from holdfast.yaml.
 */
const listCommandDriverSteps = (_: Manifest, into: string): string[] => [
  `# Pass the data to the restore command of the source: HOLDFAST_TARGET=scratch HOLDFAST_DIR=<a folder> <program> < ${quoteShellArg(join(into, 'data'))}`,
]

const STEPS_BY_FORMAT: Readonly<Record<string, (manifest: Manifest, into: string, script?: SqlScript) => string[]>> = {
  tree: listExtractCommands,
  output: listCommandDriverSteps,
  dump: (manifest, into, script) => [
    DUMP_INSTRUCTIONS,
    ...listExtensionRequirements(manifest),
    ...listDumpLoadCommands(manifest, into, script),
  ],
  // A recovery point with a pgBackRest `reference` is restored by pgbackrest-cluster.ts instead.
  cluster: listBaseBackupSteps,
}

/**
 * Returns the steps that load the files of a recovery point by hand. Falls back to a reference to the driver's manual.
 */
export const listManualSteps = (manifest: Manifest, into: string, script?: SqlScript): string[] =>
  STEPS_BY_FORMAT[getFormat(manifest)]?.(manifest, into, script) ?? [
    `# The decrypted files are in ${quoteShellArg(into)}. How to load them: docs/drivers/${manifest.driver}.md, "${MANUAL_RESTORE_HEADING}"`,
  ]

/**
 * The commands that let the server in the folder `cluster` start with its own files. The limits come from the control
 * file, because a recovery needs the source's limits.
 */
const CONFIGURE_COPY_STEPS = [
  '# If the configuration was outside the data directory, as on Debian, create a minimal one',
  String.raw`[ -e cluster/postgresql.conf ] || LC_ALL=C pg_controldata cluster | sed -nE 's/_xact/_transaction/; s/^(max_[a-z_]+) setting: */\1 = /p' > cluster/postgresql.conf`,
  "[ -e cluster/pg_hba.conf ] || echo 'local all all peer' > cluster/pg_hba.conf",
  'touch cluster/pg_ident.conf',
  "# Disable the settings that name the source's own files and data directory",
  String.raw`sed -i -E "s,^\s*(data_directory|hba_file|ident_file|external_pid_file|include[a-z_]*[ =]+'(/|\.\./)),#&,I" cluster/postgresql.conf cluster/postgresql.auto.conf`,
]

/** Returns a comment on the source's configuration files, if the recovery point has any in the folder `into`. */
export const describeStoredConfiguration = ({ artifacts }: Pick<Manifest, 'artifacts'>, into: string): string[] =>
  artifacts.some(({ role }) => role === CONFIGURATION)
    ? [
        `# The source's configuration is in ${quoteShellArg(join(into, CONFIGURATION))}. Take settings and access rules from there, but never start a copy with these files: they name the source's data directory`,
      ]
    : []

function listBaseBackupSteps({ artifacts, versions }: Manifest, into: string): string[] {
  const archives = artifacts.filter(({ role }) => role === 'files').map(({ part }) => quoteShellArg(part))
  const folders = archives.map((_, index) => (archives.length === 1 ? 'cluster' : `backup-${index}`))
  return [
    `# Give the files to the user that runs PostgreSQL. Run these commands as that user, with the programs of PostgreSQL ${versions['postgresql']}`,
    `cd ${quoteShellArg(into)}`,
    ...archives.map((archive, index) => `mkdir -m 700 ${folders[index]} && tar -x -f ${archive} -C ${folders[index]}`),
    ...(archives.length > 1 ? [`pg_combinebackup --output cluster ${folders.join(' ')}`] : []),
    'mv wal/* cluster/pg_wal/',
    ...(archives.length > 1
      ? ['# An incremental backup may have stale visibility maps', "find cluster -name '*_vm' -delete"]
      : []),
    ...CONFIGURE_COPY_STEPS,
    ...describeStoredConfiguration({ artifacts }, into),
    '# The folder cluster is the data directory as of this backup, without later writes. Check its settings, and start it with archive_mode = off',
  ]
}
