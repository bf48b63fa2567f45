/** Configuration schema for Raft cluster sources: the nodes, their admin API and their admin commands. */
import { z } from 'zod'
import { checkNameSchema, commonSourceFields, buildSchedulesSchema, buildVerifySchema } from '../../config/schema/source-common.ts'
import { command, duration, name } from '../../config/schema/values.ts'

const folder = z.string().regex(/^\/.*[^/]$/, 'write the full path, like /var/lib/neumann')
const metric = (what: string, named: string) => z.string().default(named).describe(what)
const commandOption = (what: string, ...words: string[]) => command.default(words).describe(what)
const ADMIN_WITH_ADDR = ['{admin}', '--addr', '{addr}']
const ADMIN_WITH_DATA_DIR = ['{admin}', '--data-dir', '{dataDir}']

const node = z.strictObject({
  url: z
    .string()
    .regex(/^https?:\/\/[^/\s]+$/, 'write a URL without a path, like http://10.0.0.1:9090')
    .describe('address of its admin API'),
  dataDir: folder.describe('folder with raft/ and store/'),
  configDir: folder.default('/etc/neumann').describe('folder of its configuration, which is backed up, too'),
  shell: command.default(['sh', '-c']).describe('command that runs a shell line on the node, like [ssh, backup@node1]'),
  asideDir: folder.optional().describe('folder for temporary copies, on the same file system as dataDir; by default the one above it'),
  service: z
    .strictObject({
      stop: command.describe('stops the node; does nothing if it does not run'),
      start: command.describe('starts the node; does nothing if it runs'),
    })
    .optional()
    .describe('commands on the worker that stop and start the node, like [ssh, node1, systemctl, stop, store]. Needed to restore in place'),
})
export type NodeConfig = z.infer<typeof node>

/** Default pattern for WAL segment names, as Neumann writes them. */
export const DEFAULT_SEGMENT_PATTERN = '^(?<first>\\d+)-(?<last>\\d+)\\.wal$'

const names = z
  .string()
  .default(DEFAULT_SEGMENT_PATTERN)
  .refine(
    (text) => ['(?<first>', '(?<last>'].every((group) => text.includes(group)) && isValidRegExp(text),
    'write a regular expression with the groups first and last',
  )
  .describe('regular expression for the names of segments; its groups first and last are the entries')

function isValidRegExp(text: string): boolean {
  try {
    return new RegExp(text) instanceof RegExp
  } catch {
    return false
  }
}

const wal = z.union([
  z.strictObject({
    archive: name.describe('name in archives, where the nodes archive their log with holdfast wal push'),
    earlier: z.array(name).default([]).describe('archives from before the cluster was restored'),
    names,
  }),
  z.strictObject({ dir: folder.describe('folder on the worker that the nodes archive their log to'), names }),
])

const query = z.strictObject({
  name: checkNameSchema,
  query: z.string().describe('query on the restored node'),
  equals: z.string().describe('expected output'),
})

/** Schema of a source with `driver: raft-cluster`. The defaults for endpoints, metrics and commands match Neumann. */
export const raftClusterSource = z.strictObject({
  driver: z.literal('raft-cluster'),
  ...commonSourceFields,
  nodes: z
    .record(name, node)
    .refine((nodes) => Object.keys(nodes).length > 0, 'add at least one node')
    .describe('all nodes of the cluster. A restore fills the first one, and the others copy it'),
  folders: z
    .strictObject({
      raft: z.string().default('raft'),
      snapshots: z.string().default('raft/snapshots').describe('folder of the snapshots'),
      store: z.string().default('store'),
    })
    .prefault({})
    .describe('folders inside dataDir'),
  wal: wal.optional().describe('log archive, for recovery to a point in time. A restored cluster needs a new one'),
  schedules: buildSchedulesSchema('snapshot', 'full'),
  verify: buildVerifySchema(query),
  endpoints: z
    .strictObject({
      snapshot: z
        .string()
        .regex(/^(POST|PUT|GET) \//, 'write a method and a path, like POST /admin/snapshot')
        .default('POST /admin/snapshot'),
      metrics: z.string().startsWith('/').default('/metrics').describe('path of the metrics in Prometheus format'),
    })
    .prefault({}),
  metrics: z
    .strictObject({
      isLeader: metric('1 on the leader', 'neumann_raft_is_leader'),
      appliedIndex: metric('the last entry in the store', 'neumann_raft_applied_index'),
      totalEntries: metric('grows with every entry that has data', 'neumann_total_entries'),
      snapshotIndex: metric('the last entry in the newest snapshot', 'neumann_snapshot_last_index'),
      snapshotInProgress: metric('1 while a snapshot is taken', 'neumann_snapshot_in_progress'),
      snapshotFailures: metric('grows with every snapshot that fails', 'neumann_snapshot_failures_total'),
      writesPaused: metric('1 while writes are refused', 'neumann_writes_paused'),
    })
    .prefault({}),
  programs: z.strictObject({ admin: z.string().default('neumann-admin') }).prefault({}),
  commands: z
    .strictObject({
      info: commandOption('prints the cluster as JSON: cluster, members with id and addr', ...ADMIN_WITH_ADDR, 'cluster-info'),
      status: commandOption('exit code 0 if the cluster is healthy', ...ADMIN_WITH_ADDR, 'cluster-status'),
      pause: commandOption('pauses writes', ...ADMIN_WITH_ADDR, 'pause-writes'),
      resume: commandOption('resumes writes', ...ADMIN_WITH_ADDR, 'resume-writes'),
      stats: commandOption('prints a line with total_entries and a number', ...ADMIN_WITH_ADDR, 'stats'),
      query: commandOption('prints the answer to {sql}', ...ADMIN_WITH_ADDR, 'query', '{sql}'),
      bootstrap: commandOption(
        'creates a cluster from the data of one node, with new addresses',
        ...ADMIN_WITH_ADDR,
        'init-cluster',
        '--bootstrap',
      ),
      verifyChecksums: commandOption('exit code 0 if the files of a folder are undamaged', ...ADMIN_WITH_DATA_DIR, 'verify-checksums'),
      walReplay: commandOption(
        'replays the log up to {until}, in the folder of a stopped node',
        ...ADMIN_WITH_DATA_DIR,
        ...['wal-replay', '--wal-dir', '{walDir}', '--until', '{until}'],
      ),
    })
    .prefault({})
    .describe('commands of the store; {addr} is host:port of a node. Commands with {dataDir} run on the node, all others on the worker'),
  every: z
    .strictObject({ entries: z.number().int().positive().describe('back up after so many new entries') })
    .optional()
    .describe('back up after a number of changes, in addition to the schedules'),
  keepSnapshots: duration.optional().describe('delete older snapshots from the nodes if a good recovery point has them; by default none'),
  owner: z
    .string()
    .regex(/^[\w.-]+(:[\w.-]+)?$/, 'write a user or user:group, like neumann:neumann')
    .optional()
    .describe('owner of restored files; by default as before'),
  provision: command
    .optional()
    .describe('command that creates a missing machine for {node} with {addr} and {dataDir} during a restore in place'),
  snapshotTimeout: duration.default('30m').describe('how long a snapshot may take'),
  startTimeout: duration.default('10m').describe('how long the nodes may take after a restore until they all have the same data'),
  scratch: z
    .strictObject({
      start: command.describe('command that runs one node with {dataDir} and {configDir} in the foreground'),
      config: z
        .record(z.string().regex(/^[\w.-]+$/), z.string())
        .default({})
        .describe(
          'configuration files for a cluster with only this node and no archive; {addr}, {host}, {port} and {dataDir} are replaced',
        ),
      bootstrap: z.boolean().default(true).describe('run commands.bootstrap first'),
    })
    .optional()
    .describe('temporary node to verify backups on. Without it, only the restored files are checked'),
})
export type RaftClusterConfig = z.infer<typeof raftClusterSource>
