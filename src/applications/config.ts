/**
 * Schemas of two configuration sections: `applications` to stop during a restore in place, and `projections` to rebuild
 * afterwards.
 */
import { z } from 'zod'
import { command, duration, name, plainUrl, requestBody, secret, taskHost } from '../util/settings/values.ts'

const timing = {
  host: taskHost.optional(),
  timeout: duration.default('5m').describe('timeout for stopping or starting the application'),
}

const kubernetes = z.strictObject({
  type: z.literal('kubernetes'),
  workload: z
    .string()
    .regex(/^(deployment|statefulset)\/[a-z0-9.-]+$/, 'a workload must be written like deployment/shop')
    .describe('workload to scale to 0 and back, like deployment/shop'),
  namespace: z.string().default('default'),
  context: z.string().optional().describe('kubeconfig context'),
  ...timing,
})
const systemd = z.strictObject({
  type: z.literal('systemd'),
  unit: z.string().describe('name of the unit, like shop-api'),
  ...timing,
})
const commands = z.strictObject({
  type: z.literal('command'),
  stop: command.describe('command that stops the application and waits for it; must be idempotent'),
  start: command.describe('command that starts the application and waits for it; must be idempotent'),
  running: command
    .optional()
    .describe('command that exits with 0 while the application runs. If omitted, Holdfast assumes that it is running'),
  ...timing,
})
/** An entry of `applications`: how to stop and start one dependent application. */
export const applicationSchema = z.discriminatedUnion('type', [kubernetes, systemd, commands])
export type ApplicationConfig = z.infer<typeof applicationSchema>
export type KubernetesConfig = z.infer<typeof kubernetes>
export type SystemdConfig = z.infer<typeof systemd>
export type CommandApplicationConfig = z.infer<typeof commands>

/**
 * An entry of `projections`: the admin API that rebuilds one projection, which is a view that an application derives
 * from its events.
 */
export const projectionSchema = z.strictObject({
  host: taskHost.optional(),
  rebuild: plainUrl.describe('URL that starts the rebuild on a POST request, like http://shop:8000/admin/replay'),
  body: requestBody
    .default({})
    .describe('JSON request body; holdfast projection rebuild --parameter overrides its values'),
  token: secret.optional().describe('bearer token to send'),
  watermark: z
    .strictObject({
      source: name.describe('postgres-logical source with an events section'),
      projector: z.string().min(1).describe('name of the projector in the watermarks table'),
      per: z
        .array(z.string().regex(/^[a-z_][a-z0-9_]*$/, 'use lower case letters, digits and "_", like world_id'))
        .default([])
        .describe(
          'columns with a watermark for each value, like world_id. {world_id} in rebuild or body sends one request per value',
        ),
    })
    .optional()
    .describe('the rebuild is done when this watermark has gone back and then reached the last event'),
  status: z
    .strictObject({
      url: plainUrl.describe('URL that reports the status, like http://shop:8000/admin/replay/status'),
      field: z.string().default('status').describe('response field that contains the status; a.b for a nested field'),
      running: z
        .array(z.string())
        .default(['running', 'in_progress', 'pending'])
        .describe('status values of a running rebuild'),
      done: z.array(z.string()).default(['completed', 'done']),
      failed: z.array(z.string()).default(['failed', 'error']),
      progress: z.string().optional().describe('response field that contains the progress'),
    })
    .optional()
    .describe('how to poll the status'),
  check: command
    .optional()
    .describe('command that exits with 0 if the projection is complete; polled if there is no watermark or status'),
  stallTimeout: duration
    .default('10m')
    .describe('how long to wait for the rebuild to start, and for a watermark to move'),
  timeout: duration.default('6h'),
})
export type ProjectionConfig = z.infer<typeof projectionSchema>
