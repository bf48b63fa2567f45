/** Schemas of the nodes of a PostgreSQL cluster whose leader can change, and of the access to its Patroni. */
import { z } from 'zod'
import { withKind } from '../../util/settings/setting-kinds.ts'
import {
  credentialFile,
  file,
  plainUrl,
  programConfig,
  secret,
  serverPath,
  taskHost,
} from '../../util/settings/values.ts'

/** One PostgreSQL server of a cluster. Its optional settings override the settings of the source or the site. */
export const nodeSchema = z.strictObject({
  host: taskHost,
  address: z.string().min(1).describe('address of this node itself, not of a load balancer'),
  port: z.number().int().optional().describe('port of PostgreSQL, if it differs on this node'),
  dataDir: serverPath.optional().describe('data directory, if it differs on this node'),
  pgbackrestConfig: programConfig.optional().describe('pgBackRest configuration, if it differs on this node'),
  patroniUrl: plainUrl.optional().describe("URL of the node's REST API; by default its address with patroni.port"),
})
export type NodeConfig = z.infer<typeof nodeSchema>

/** The access to the REST API of each node. */
export const patroniSchema = z.strictObject({
  port: z.number().int().default(8008).describe('port of the REST API on each node'),
  username: withKind('user', z.string()).optional().describe('restapi.authentication.username of Patroni'),
  password: secret.optional(),
  tls: z
    .strictObject({
      caFile: file.optional().describe("certificate authority of the REST API; by default the system's"),
      certFile: credentialFile.optional().describe('client certificate, if Patroni has restapi.verify_client'),
      keyFile: credentialFile.optional().describe('private key of the client certificate'),
    })
    .optional()
    .describe('makes Holdfast use https; write {} if no file is needed'),
})
export type PatroniConfig = z.infer<typeof patroniSchema>

type ClusterSettings = { host?: string; nodes?: Pick<NodeConfig, 'host'>[]; patroni?: unknown }

/** Reports contradictions between `host`, `nodes` and `patroni` of a source or a site. */
export function checkNodes({ host, nodes, patroni }: ClusterSettings, context: z.RefinementCtx): void {
  const refuse = (key: string, message: string) => context.addIssue({ code: 'custom', path: [key], message })
  if (patroni && !nodes) refuse('patroni', 'also list the members of the cluster under nodes')
  const hosts = nodes?.map((node) => node.host)
  if (!hosts) return
  if (new Set(hosts).size < hosts.length) refuse('nodes', 'give each node a host of its own')
  if (host !== undefined && !hosts.includes(host)) refuse('host', 'remove it: each entry of nodes names its host')
}
