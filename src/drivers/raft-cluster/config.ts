/** Configuration schema for Raft cluster sources: the nodes, their metrics and their WAL archive. */
import { z } from 'zod'
import {
  checkNameSchema,
  commonSourceFields,
  buildSchedulesSchema,
  buildVerifySchema,
} from '../../driver-kit/source-config.ts'
import { command, duration, name, program, serverPath, verbatim } from '../../util/settings/values.ts'
import { describeDriver, listArchives } from '../../driver-kit/description.ts'
import { withKind } from '../../util/settings/setting-kinds.ts'

const folder = serverPath.regex(/^\/.*[^/]$/, 'write the full path, like /var/lib/neumann')
const metric = (description: string, name: string) => z.string().default(name).describe(description)

const node = z.strictObject({
  url: withKind('address', z.string())
    .regex(/^https?:\/\/[^/\s]+$/, 'write a URL without a path, like http://10.0.0.1:9090')
    .describe("URL of the node's admin API"),
  dataDir: folder.describe(
    'folder with raft/ and store/. Temporary copies are kept next to it, on the same file system',
  ),
  configDir: folder.default('/etc/neumann').describe('configuration folder of the node, which is also backed up'),
  shell: command
    .default(['sh', '-c'])
    .describe('command that runs a shell script on the node, like [ssh, backup@node1]'),
  service: z
    .strictObject({
      stop: command.describe('stops the node; does nothing if it is not running'),
      start: command.describe('starts the node; does nothing if it is running'),
    })
    .optional()
    .describe(
      'commands on the worker that stop and start the node, like [ssh, node1, systemctl, stop, store]. Needed to restore in place',
    ),
})
export type NodeConfig = z.infer<typeof node>

const wal = z.union([
  z.strictObject({
    archive: name.describe(
      'name of the archive (a key of archives) to which the nodes upload WAL with holdfast wal push',
    ),
    previousArchives: z.array(name).default([]).describe('archives from before the cluster was restored'),
  }),
  z.strictObject({ dir: folder.describe('folder on the worker where the nodes archive their WAL') }),
])

const query = z.strictObject({
  name: checkNameSchema,
  query: z.string().describe('query on the restored node'),
  equals: z.string().describe('expected output'),
})

/**
 * Schema of a source with `driver: raft-cluster`. The default metric and program names come from the Neumann database.
 */
export const raftClusterSource = z.strictObject({
  driver: z.literal('raft-cluster'),
  ...commonSourceFields,
  nodes: z
    .record(name, node)
    .refine((nodes) => Object.keys(nodes).length > 0, 'add at least one node')
    .describe('all nodes of the cluster. A restore writes to the first node, and the others replicate from it'),
  wal: wal.optional().describe('WAL archive for point-in-time recovery. A restored cluster needs a new archive'),
  schedules: buildSchedulesSchema('snapshot', 'full'),
  verify: buildVerifySchema(query),
  metrics: z
    .strictObject({
      isLeader: metric('gauge that is 1 on the leader', 'neumann_raft_is_leader'),
      appliedIndex: metric('index of the last applied entry', 'neumann_raft_applied_index'),
      totalEntries: metric('counter of entries that contain data', 'neumann_total_entries'),
      snapshotIndex: metric('index of the last entry in the newest snapshot', 'neumann_snapshot_last_index'),
      snapshotInProgress: metric('gauge that is 1 while a snapshot is in progress', 'neumann_snapshot_in_progress'),
      snapshotFailures: metric('counter of failed snapshots', 'neumann_snapshot_failures_total'),
      writesPaused: metric('gauge that is 1 while writes are paused', 'neumann_writes_paused'),
    })
    .prefault({}),
  programs: z
    .strictObject({
      admin: program.default('neumann-admin').describe('the admin program, on the worker and on each node'),
    })
    .prefault({}),
  every: z
    .strictObject({ entries: z.number().int().positive().describe('number of new entries that triggers a backup') })
    .optional()
    .describe('back up after a number of changes, in addition to the schedules'),
  keepSnapshots: duration
    .optional()
    .describe('age after which snapshots in a verified recovery point are deleted from the nodes; by default never'),
  owner: z
    .string()
    .regex(/^[\w.-]+(:[\w.-]+)?$/, 'write a user or user:group, like neumann:neumann')
    .optional()
    .describe('owner of restored files; by default the previous owner'),
  provision: command
    .optional()
    .describe('command that creates a missing machine for {node} with {addr} and {dataDir} during a restore in place'),
  snapshotTimeout: duration.default('30m').describe('timeout for creating a snapshot'),
  startTimeout: duration.default('10m').describe('timeout for all nodes to converge after a restore'),
  scratch: z
    .strictObject({
      start: command.describe('command that runs one node with {dataDir} and {configDir} in the foreground'),
      readable: z
        .array(folder)
        .default([])
        .describe('files and folders that the command needs in the sandbox, besides its program'),
      config: z
        .record(z.string().regex(/^[\w.-]+$/), verbatim)
        .default({})
        .describe(
          'configuration files for a cluster with only this node and no archive; {addr}, {host}, {port} and {dataDir} are replaced',
        ),
    })
    .optional()
    .describe('temporary node to verify backups on. Without it, only the restored files are checked'),
})
export type RaftClusterConfig = z.infer<typeof raftClusterSource>

/** The entry of this driver in the registry. */
export const raftCluster = describeDriver(raftClusterSource, 'native', ({ wal, every }) => ({
  archives: wal && 'archive' in wal ? listArchives(wal) : [],
  isBackedUpWhenDue: Boolean(every),
}))
