/** Schemas of `applications`, which are stopped during a restore in place, and `projections`, which are rebuilt after it. */
import { z } from 'zod'
import { command, duration, secret, taskHost } from './values.ts'

const timing = {
  host: taskHost.optional(),
  timeout: duration.default('5m').describe('how long it may take to stop or start'),
}

const kubernetes = z.strictObject({
  type: z.literal('kubernetes'),
  workload: z
    .string()
    .regex(/^(deployment|statefulset)\/[a-z0-9.-]+$/, 'a workload must be written like deployment/shop')
    .describe('like deployment/shop; it is scaled to 0, and back'),
  namespace: z.string().default('default'),
  context: z.string().optional().describe('context of kubeconfig'),
  ...timing,
})
const systemd = z.strictObject({ type: z.literal('systemd'), unit: z.string().describe('name of the unit, like shop-api'), ...timing })
const commands = z.strictObject({
  type: z.literal('command'),
  stop: command.describe('stops it, and waits until it has stopped; may run twice'),
  start: command.describe('starts it, and waits until it runs; may run twice'),
  running: command.optional().describe('exit code 0 while it runs. Without this command, Holdfast assumes that it runs'),
  ...timing,
})
/** An entry of `applications`: how to stop and start one dependent application. */
export const applicationSchema = z.discriminatedUnion('type', [kubernetes, systemd, commands])
export type ApplicationConfig = z.infer<typeof applicationSchema>
export type KubernetesConfig = z.infer<typeof kubernetes>
export type SystemdConfig = z.infer<typeof systemd>
export type CommandApplicationConfig = z.infer<typeof commands>

/** An entry of `projections`: the admin API that rebuilds one projection. */
export const projectionSchema = z.strictObject({
  host: taskHost.optional(),
  rebuild: z.url().describe('address that starts the rebuild by POST, like http://shop:8000/admin/replay'),
  body: z.record(z.string(), z.json()).default({}).describe('JSON to send; holdfast projection rebuild --set overrides values'),
  token: secret.optional().describe('bearer token to send'),
  status: z
    .strictObject({
      url: z.url().describe('address that reports the state, like http://shop:8000/admin/replay/status'),
      field: z.string().default('status').describe('field of the answer with the state; a.b for a nested field'),
      running: z.array(z.string()).default(['running', 'in_progress', 'pending']).describe('values that mean: still running'),
      done: z.array(z.string()).default(['completed', 'done']),
      failed: z.array(z.string()).default(['failed', 'error']),
      progress: z.string().optional().describe('field of the answer with the progress'),
    })
    .optional()
    .describe('how to ask for the state. Without it, the rebuild is finished when the request is answered'),
  timeout: duration.default('6h'),
})
export type ProjectionConfig = z.infer<typeof projectionSchema>
