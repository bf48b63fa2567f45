/** Configuration schema of the postgres-physical driver. `engine` selects the program that takes the backups. */
import { z } from 'zod'
import { buildSchedulesSchema } from '../../driver-kit/source-config.ts'
import { command, duration, name, programConfig, serverPath, taskHost } from '../../util/settings/values.ts'
import { postgresSourceFields, getPostgresTraits } from '../../postgres/config.ts'
import { describeDriver, listArchives } from '../../driver-kit/description.ts'
import { listPgbackrestRepositories } from './pgbackrest/repositories.ts'
import { checkNodes, nodeSchema, patroniSchema } from '../../postgres/patroni/config.ts'

const clusterFields = {
  driver: z.literal('postgres-physical'),
  ...postgresSourceFields,
  dataDir: serverPath
    .regex(/^\/.*[^/]$/, 'write the full path, like /var/lib/postgresql/15/main')
    .optional()
    .describe('data directory on the database host. Needed to restore in place'),
  configDir: serverPath
    .optional()
    .describe('folder of postgresql.conf, if Patroni keeps it outside the data directory'),
  nodes: z
    .array(nodeSchema)
    .min(1)
    .optional()
    .describe(
      'every server of a cluster whose leader can change. Backups then follow the leader, with the login of connection',
    ),
  patroni: patroniSchema
    .optional()
    .describe('access to the Patroni of the nodes, for a restore in place; write {} for the defaults'),
  service: z
    .strictObject({
      stop: command.describe('stops the server; does nothing if it is not running'),
      start: command.describe('starts the server; does nothing if it is running'),
    })
    .optional()
    .describe('commands that stop and start the server during a restore in place. If omitted, you must do so manually'),
  trialStart: z
    .boolean()
    .default(true)
    .describe("start the restored cluster with the site's configuration before a restore in place stops the server"),
  barrier: z
    .boolean()
    .default(false)
    .describe('take a short SHARE lock at each backup, so that a verification can compare the contents of tables'),
}

type Location = Parameters<typeof checkNodes>[0] & { engine: string; group?: string; service?: unknown }

function checkLocation(source: Location, context: z.RefinementCtx): void {
  checkNodes(source, context)
  const refuse = (key: string, message: string) => context.addIssue({ code: 'custom', path: [key], message })
  if (source.engine === 'pgbackrest' && !source.host && !source.nodes)
    refuse('host', 'is missing: name the database host, or list nodes')
  if (source.nodes && source.group) refuse('nodes', 'list the nodes under the sites of the failover group instead')
  if (source.patroni && source.service) refuse('service', 'remove it: Holdfast pauses Patroni, and uses pg_ctl')
}

/** Schema of a source whose backups and WAL are in a pgBackRest repository. */
export const pgbackrestSource = z.strictObject({
  ...clusterFields,
  engine: z.literal('pgbackrest').default('pgbackrest'),
  schedules: buildSchedulesSchema('full', 'incremental', 'differential', 'walSwitch'),
  host: taskHost
    .optional()
    .describe('the database host; requires a worker with the role host:<name>. Not needed with nodes'),
  stanza: name.describe('name of the pgBackRest stanza'),
  pgbackrestConfig: programConfig.describe('path of the pgBackRest configuration file on the database host'),
  pitrWindow: duration.default('7d').describe('point-in-time recovery window, like 7d; older WAL is deleted'),
})
export type PgbackrestConfig = z.infer<typeof pgbackrestSource>

/** Schema of a source that is backed up with pg_basebackup and archives its WAL with `holdfast wal push`. */
export const basebackupSource = z.strictObject({
  ...clusterFields,
  engine: z.literal('basebackup'),
  schedules: buildSchedulesSchema('full', 'incremental', 'walSwitch'),
  wal: z
    .strictObject({
      archive: name.describe('name of the archive, defined under archives, that receives the WAL'),
      stream: z
        .boolean()
        .optional()
        .describe(
          'receive the WAL over a replication connection. Otherwise archive_command must run holdfast wal push',
        ),
      previousArchives: z.array(name).default([]).describe('archives that the source wrote to earlier'),
    })
    .describe('the WAL archive'),
  pitrWindow: duration
    .default('7d')
    .describe('point-in-time recovery window, like 7d. Older WAL is deleted if the archive sets keepWithin'),
  startFast: z
    .boolean()
    .default(false)
    .describe('begin each backup with an immediate checkpoint: it starts sooner, but causes a burst of writes'),
  compressionLevel: z.number().int().min(1).max(19).default(3).describe('zstd compression level'),
})
export type BasebackupConfig = z.infer<typeof basebackupSource>

/** Schema of a source with `driver: postgres-physical`. */
export const physicalSource = z
  .discriminatedUnion('engine', [pgbackrestSource, basebackupSource])
  .superRefine(checkLocation)
  .overwrite((source) => (source.nodes ? { host: source.nodes[0]?.host, ...source } : source))
/** Parsed configuration of a postgres-physical source. */
export type PhysicalSourceConfig = z.infer<typeof physicalSource>

/**
 * Returns true if the source keeps its backups and WAL in a pgBackRest repository. The manifests of such a source have
 * a `reference` to the pgBackRest backup. Also accepts an unparsed source configuration.
 */
export const usesPgbackrest = (
  source: { driver?: unknown; engine?: unknown } | undefined,
): source is PgbackrestConfig => source?.driver === 'postgres-physical' && source.engine !== 'basebackup'

/** The entry of this driver in the registry. */
export const physical = describeDriver(physicalSource, 'cluster', (source) => ({
  ...getPostgresTraits(source),
  pitrWindow: source.pitrWindow,
  archivesWal: true,
  nodes: source.nodes,
  ...(source.engine === 'basebackup'
    ? { archives: listArchives(source.wal), streamedArchive: source.wal.stream ? source.wal.archive : undefined }
    : { engineRepositories: listPgbackrestRepositories(source) }),
}))
