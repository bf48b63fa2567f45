/** Schema of `failoverGroups`: the two sites, how the old primary is fenced, and how clients are redirected. */
import { z } from 'zod'
import { planStepsSchema } from '../../applications/plan-steps-config.ts'
import { trafficSchema } from '../../applications/dns-config.ts'
import {
  address,
  binDir,
  command,
  duration,
  name,
  osUser,
  programConfig,
  secret,
  serverPath,
  taskHost,
} from '../../util/settings/values.ts'
import { withKind } from '../../util/settings/setting-kinds.ts'
import { checkNodes, nodeSchema, patroniSchema } from '../../postgres/patroni/config.ts'

const supervisor = z.strictObject({ start: command, stop: command, mask: command, unmask: command })

const siteFields = z.strictObject({
  host: taskHost
    .optional()
    .describe('host of the server; requires a worker with the role host:<name>. Not needed with nodes'),
  address: z
    .string()
    .describe(
      'address for clients and the other site; DNS points to it. With nodes, that of the load balancer or virtual IP',
    ),
  port: z.number().int().default(5432),
  dataDir: serverPath.describe('data directory of PostgreSQL on that host'),
  binDir,
  osUser,
  configDir: serverPath.optional().describe('folder of postgresql.conf, if that is outside the data directory'),
  pgbackrestConfig: programConfig
    .optional()
    .describe('pgBackRest configuration of this site, if it differs from that of the source'),
  supervisor: supervisor.describe(
    'commands that control the server, or its Patroni, like systemctl. mask must prevent any start',
  ),
  nodes: z
    .array(
      nodeSchema.extend({
        supervisor: supervisor.optional().describe('commands that control Patroni, if they differ on this node'),
      }),
    )
    .min(1)
    .optional()
    .describe('every member, if the site is a Patroni cluster'),
  patroni: patroniSchema
    .extend({
      ctl: command
        .default(['patronictl', '-c', '/etc/patroni/config.yml'])
        .describe('patronictl with its options, for a stopped Patroni'),
    })
    .optional()
    .describe('makes the site a Patroni cluster, which is a standby cluster while the other site is the primary'),
})

const site = siteFields
  .superRefine((settings, context) => {
    checkNodes(settings, context)
    const { host, nodes, patroni } = settings
    if (!host && !nodes)
      context.addIssue({ code: 'custom', path: ['host'], message: 'is missing: name the host, or list nodes' })
    if (nodes && !patroni)
      context.addIssue({
        code: 'custom',
        path: ['nodes'],
        message: 'a site with nodes needs patroni; write {} for the defaults',
      })
  })
  .transform((settings) => ({ ...settings, host: settings.host ?? settings.nodes?.[0]?.host ?? '' }))
/** One site of a failover group: a PostgreSQL server or a Patroni cluster, and the commands that control it. */
export type SiteConfig = z.infer<typeof site>

/**
 * Reports a site that a Patroni standby cluster could not follow. `standby_cluster` takes several hosts, but only one
 * port: Patroni 4.1 would copy a list of ports into each line of its password file, which then matches no server.
 */
function checkNodePorts(sites: Record<string, SiteConfig>, context: z.RefinementCtx): void {
  if (!Object.values(sites).every(({ patroni }) => patroni)) return
  for (const [siteName, { nodes = [], port }] of Object.entries(sites)) {
    const ports = [...new Set(nodes.map((node) => node.port ?? port))]
    if (ports.length < 2) continue
    const message = `the nodes have different ports (${ports.join(', ')}), so the other site could not replicate from them: Patroni's standby_cluster takes only one port. Run PostgreSQL on the same port on every node of this site`
    context.addIssue({ code: 'custom', path: [siteName, 'nodes'], message })
  }
}

const fence = z.discriminatedUnion('type', [
  z.strictObject({
    type: z.literal('stop-instance'),
    timeout: duration.default('10s').describe('time allowed for a clean shutdown before the server is killed'),
  }),
  z.strictObject({
    type: z.literal('command'),
    site: name.describe('site whose host these commands isolate'),
    isolate: command.describe('command that powers off or isolates the host if it is unreachable'),
    verify: command.describe('command that exits with 0 only while the host is isolated'),
    release: command.optional().describe('command that ends the isolation'),
  }),
])
type FenceConfig = z.infer<typeof fence>
/** The user-defined commands that isolate (fence) the old primary's host if that host does not answer. */
export type CommandFenceConfig = Extract<FenceConfig, { type: 'command' }>

const check = z.union([
  z.strictObject({
    http: z.url().describe('URL to request after the switch'),
    status: z.number().int().default(200).describe('expected HTTP status'),
  }),
  z.strictObject({ sql: z.string().describe('query that returns true if the check passes') }),
])
/** An HTTP or SQL check that runs after a failover. */
export type CheckConfig = z.infer<typeof check>

/** The schema of one failover group: a PostgreSQL primary and its standby at two sites. */
export const failoverGroup = z.strictObject({
  ownedBy: z.string().optional().describe('owner shown in notifications'),
  service: z.string().optional().describe('name of the service in messages to customers, like "The shop"'),
  database: z.strictObject({
    user: z.string().describe('superuser that fences and promotes'),
    password: secret.optional(),
    dbname: z.string().default('postgres').describe('database for the checks and the test writes'),
    replicationUser: z.string().describe('role that the standby uses to stream'),
    replicationPassword: secret.optional(),
    slot: z.string().describe('physical replication slot of the standby'),
    canary: z
      .boolean()
      .default(true)
      .describe('periodically write a timestamp row, to measure the data loss of a failover'),
    sslmode: z.string().default('prefer').describe('sslmode of libpq, like require or verify-full'),
  }),
  source: name.optional().describe('the postgres-physical source that backs up this group'),
  primary: name.describe('site that is normally the primary'),
  sites: z
    .record(name, site)
    .refine((sites) => Object.keys(sites).length === 2, 'a failover group must have two sites')
    .superRefine(checkNodePorts),
  fence: z
    .array(fence)
    .min(1)
    .describe('how to fence the old primary: stop-instance if its host is reachable, command otherwise'),
  traffic: z.array(trafficSchema).default([]),
  clientConnection: address
    .optional()
    .describe(
      'libpq connection string that reaches the primary as clients do, such as through a pooler; the final test write uses it',
    ),
  steps: planStepsSchema.prefault({}),
  checks: withKind('verbatim', z.array(check)).default([]),
  objectives: z
    .strictObject({
      rto: duration.optional().describe('recovery time objective of a failover; the report shows whether it was met'),
      rpo: duration.optional().describe('recovery point objective of a failover; 0s allows no loss'),
    })
    .optional(),
  maxLag: z
    .string()
    .regex(/^\d+(kB|MB|GB|s|m|h|d)$/, 'must be an amount of WAL, like 256MB, or a duration, like 5m')
    .default('16MB')
    .describe(
      'maximum standby lag, like 256MB or 5m. If the lag is larger or unknown, an operator must accept the data loss',
    ),
  approvals: z
    .strictObject({
      count: z
        .number()
        .int()
        .min(0)
        .max(5)
        .default(1)
        .describe('number of approvals required from other people; 0 disables approval'),
      within: duration
        .default('30m')
        .describe('time allowed for the approvals; afterwards the run waits for an operator'),
    })
    .default({ count: 1, within: '30m' }),
})
export type FailoverGroupConfig = z.infer<typeof failoverGroup>
