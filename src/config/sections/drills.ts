/** Schemas of two configuration sections: `scenarios` with their objectives, and `drills` that test them. */
import { z } from 'zod'
import { duration, name, taskHost } from '../../util/settings/values.ts'

/** An entry of `scenarios`: a kind of disaster, such as the loss of a region. */
export const scenarioSchema = z.strictObject({
  description: z.string().optional().describe('what happens in this scenario; shown in notices and reports'),
  lose: name
    .optional()
    .describe('site that is lost, which a drill of this scenario may not use; `nothing` if no site is lost'),
  rto: duration.optional().describe('recovery time objective, like 1h'),
  rpo: duration.optional().describe('recovery point objective, like 15m; 0s allows no loss'),
  people: z
    .record(z.string().min(1), z.array(name))
    .optional()
    .describe(
      'participants of a tabletop exercise, each with any channels that also get their questions, like ana: [ana-mail]',
    ),
  questions: z
    .array(
      z.strictObject({
        ask: z.string().min(1),
        to: z.array(z.string().min(1)).min(1).describe('people who may answer'),
      }),
    )
    .default([])
    .describe('questions of a tabletop exercise, in order'),
})

const group = name.describe('name of the failover group')
const common = {
  scenario: name
    .optional()
    .describe('scenario whose objectives apply; by default the source or failover group sets them'),
  schedule: z
    .strictObject({
      calendar: z
        .string()
        .describe('days and time, like "monthly 1 04:00", "quarterly 15 10:00" or "Mar,Sep 15 10:00"'),
      timezone: z.string().default('UTC').describe('time zone of the calendar, like Europe/Berlin'),
    })
    .optional()
    .describe('when the drill is due. If omitted, it runs only on request'),
  notice: duration.optional().describe('how long before a scheduled drill its notice is sent, like 48h or 7d'),
  channels: z
    .array(name)
    .optional()
    .describe('channels for the notice and the questions; by default all for operators except PagerDuty'),
}

/** An entry of `drills`. */
export const drillSchema = z.discriminatedUnion('scope', [
  z.strictObject({
    scope: z.literal('restore'),
    source: name.optional().describe('source to restore; specify either source or set'),
    set: name.optional().describe('set to restore'),
    from: z
      .enum(['newest', 'random', 'random-time'])
      .default('newest')
      .describe('recovery point, or moment in the WAL, to restore'),
    server: name.optional().describe('server that PostgreSQL dumps are restored to, instead of scratch instances'),
    host: name
      .optional()
      .describe('host that restores the sources whose own host is in the site that the scenario loses'),
    ...common,
  }),
  z.strictObject({
    scope: z.literal('warm-standby'),
    source: name.describe('source whose warm standby is tested'),
    ...common,
  }),
  z.strictObject({ scope: z.literal('rehearsal'), group, host: taskHost.optional(), ...common }),
  z.strictObject({
    scope: z.literal('failover'),
    group,
    stay: duration.default('1h').describe('how long the other site serves before the failback'),
    ...common,
  }),
  z.strictObject({
    scope: z.literal('tabletop'),
    answerWithin: duration.default('1h').describe('time allowed for each answer'),
    ...common,
    scenario: name.describe('scenario whose questions are asked'),
  }),
])
export type DrillConfig = z.infer<typeof drillSchema>

/**
 * Returns true if a notification channel may receive the messages of drills. In PagerDuty, each would open an incident
 * that never ends.
 */
export const canAnnounceDrills = ({ type, audience }: { type?: unknown; audience?: unknown }): boolean =>
  type !== 'pagerduty' && audience !== 'customers'
