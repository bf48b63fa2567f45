/**
 * The schemas of the API's responses, for the OpenAPI document. The compiler checks that each handler returns at least
 * these fields. Fields that only the web UI needs are left out, so that they can change.
 */
import { z } from 'zod'
import { POINT_KINDS } from '../core/points/ids.ts'
import { holdSchema, isoTime, manifestSchema, VERIFICATION_DEPTHS } from '../core/records/schemas.ts'
import { SITE_LOSS_STATES } from '../monitoring/status/site-loss.ts'
import { verificationRecordSchema } from '../core/records/verification-record.ts'
import { HEALTHS } from '../monitoring/status/reason-codes.ts'

const text = z.string()
const names = z.array(text)

const runFields = {
  workflowId: text.describe('the ID of the run'),
  type: text,
  startedAt: isoTime,
  endedAt: isoTime.optional(),
}
const nextAttemptAt = isoTime.optional().describe('when a scheduled run tries again after an outage')
const runFailure = z.object({
  code: text,
  message: text,
  next: text,
  object: text.nullable(),
  needsLogin: z.literal(true).optional(),
})
const runListing = z.object({
  ...runFields,
  subject: text.optional().describe('the source or failover group'),
  isInPlace: z.boolean().optional().describe('true for a restore that replaces the live data'),
  phase: text.optional(),
  outcome: text.describe('such as running, waiting, success, degraded, failed or cancelled'),
  nextAttemptAt,
})

const verdictFields = {
  health: z.enum(HEALTHS).describe('only "recoverable" is healthy'),
  reasons: z
    .array(
      z.object({
        code: text,
        subject: text.optional(),
        text,
        detail: text.optional(),
        command: text,
        run: text.optional(),
        nextAttemptAt,
      }),
    )
    .describe('the problems, worst first, each with a command that fixes or explains it'),
}

const sourceStatus = z.object({
  source: text,
  driver: text,
  ...verdictFields,
  points: z.number().describe('the number of recovery points'),
  newest: text.optional().describe('the ID of the newest recovery point'),
  newestAt: isoTime.optional(),
  oldestAt: isoTime.optional().describe('the time of the oldest recovery point that has not failed a verification'),
  newestVerified: text.optional().describe('the ID of the newest verified recovery point'),
  verified: z
    .object({ id: text, at: isoTime })
    .optional()
    .describe('the newest verified recovery point, and when it was taken'),
  failed: names.optional().describe('the IDs of the recovery points that failed a verification'),
  sizeBytes: z.number().optional(),
  lossSeconds: z
    .number()
    .optional()
    .describe('the writes that would be lost if the source failed now, from a verified backup'),
  defaultLossSeconds: z
    .number()
    .optional()
    .describe('the same from the default recovery point of a restore, verified or not'),
  restoreSeconds: z.number().optional().describe('the duration of the last test restore'),
  history: z
    .object({
      walSource: text.optional().describe('the source that has the WAL of this database'),
      windows: z.array(z.object({ from: isoTime, to: isoTime, timeline: z.number(), endReason: text })),
      replayed: z.array(z.object({ from: isoTime, to: isoTime })).describe('any other WAL is only stored'),
      lostWrites: z
        .array(z.object({ timeline: z.number(), from: isoTime.optional(), to: isoTime.optional() }))
        .optional()
        .describe('the periods whose writes a failover or a restore in place has discarded, or may have'),
    })
    .optional()
    .describe('the periods in which every moment can be recovered'),
  rpoSeconds: z.number().optional(),
  rtoSeconds: z.number().optional(),
  next: text.optional().describe('when the next backup is due'),
  withoutSite: z
    .array(
      z.object({
        site: text,
        state: z.enum(SITE_LOSS_STATES),
        detail: text,
        upTo: isoTime.optional(),
        lossSeconds: z.number().optional(),
      }),
    )
    .optional()
    .describe('for each site: whether the source could be restored without it, and up to when'),
})

const observation = z
  .object({ observedAt: isoTime, sites: z.record(text, z.object({ state: text })) })
  .describe('the latest probe of each site')

const readiness = z.object({
  at: isoTime,
  ready: z.boolean(),
  primary: text,
  standby: text,
  lagBytes: z.number().optional(),
  failing: z.array(z.object({ name: text, detail: text })),
})
const recordProblems = z
  .array(z.object({ key: text, code: text.optional(), message: text }))
  .describe('unreadable or untrusted records')

const projection = z
  .object({
    bytes: z.number(),
    exceedsMax: z.boolean(),
    unprojectedSources: names.describe('they count with their present size'),
    monthly: z
      .object({ downloadBytes: z.number(), requests: z.number() })
      .optional()
      .describe('estimated traffic of object storage in 30 days, without WAL and restores'),
  })
  .describe('the size that the repository reaches with the present schedules, retention and sizes of the sources')

export const statusResponse = z
  .object({
    at: isoTime,
    ...verdictFields,
    sources: z.array(sourceStatus),
    retiredSources: names.optional().describe('the sources that have recovery points, but are no longer configured'),
    groups: z.array(
      z.object({
        group: text,
        checked: readiness.optional(),
        observed: observation.optional(),
        lastSwitch: runListing.optional(),
      }),
    ),
    repositories: z.array(
      z.object({
        repository: text,
        usedBytes: z.number(),
        maxBytes: z.number().optional(),
        projection: projection.optional(),
      }),
    ),
    unreachable: z.record(text, text).describe('the error of each unreachable repository'),
    waiting: z
      .array(z.object({ run: runListing, text: names, commands: names }))
      .describe('the runs that wait for a person'),
    runs: z.array(runListing),
    failures: z.array(runListing).describe('the failed and degraded runs of the last week'),
    problems: recordProblems,
    temporal: text.optional().describe('the error, if Temporal is unreachable'),
  })
  .describe('The state of the installation')

export const backupStatusResponse = z
  .object({ at: isoTime, ...verdictFields, sources: z.array(sourceStatus.extend({ lastRun: runListing.nullable() })) })
  .describe('The state of the sources')

const pointSummary = z.object({
  source: text,
  id: text,
  kind: z.enum(POINT_KINDS),
  driver: text,
  createdAt: isoTime,
  completedAt: isoTime,
  description: text.optional(),
  tags: names,
  sizeBytes: z.number(),
  storedBytes: z.number().describe('the bytes that it added to the repository, without the data of its parents'),
  freedBytes: z
    .record(text, z.number())
    .describe('by repository, what its deletion and the next prune free; 0 if it cannot be deleted'),
  fileCount: z.number(),
  parents: names.describe('the IDs of the recovery points that it builds on, oldest first'),
  missingParent: text.optional().describe('a backup that it builds on and that is missing; it cannot be restored'),
  indexKeyId: text.optional().describe('the key that signed it, if it has a chunk index for deltas'),
  omitted: z.number().optional().describe('the number of items that the backup left out'),
  held: z.boolean(),
  verified: z.boolean().describe('a test restore has passed, and no later verification has failed'),
  verification: z.object({ depth: z.enum(VERIFICATION_DEPTHS), at: isoTime, ok: z.boolean() }).optional(),
  storageClasses: names.optional(),
  repositories: names.optional().describe('the repositories that store it; only for sources with replicas'),
})
const cursor = text.optional().describe('the cursor for the next page; absent on the last page')

export const pointListResponse = z
  .object({ backups: z.array(pointSummary), total: z.number(), problems: recordProblems, after: cursor })
  .describe('One page of recovery points')

export const pointResponse = z
  .object({
    manifest: manifestSchema,
    digest: text.describe('the BLAKE3 of the manifest'),
    repository: text.optional(),
    replicas: names,
    verifications: z.array(verificationRecordSchema),
    holds: z.array(holdSchema),
  })
  .describe('The recovery point')

export const runListResponse = z.object({ runs: z.array(runListing), before: cursor }).describe('One page of runs')

const decision = z.object({
  kind: z.enum(['confirmation', 'approval']),
  requestedBy: text,
  reason: text.optional(),
  expiresAt: isoTime,
  notice: text.optional().describe('why the last confirmation was not applied, or why the preview is out of date'),
  preview: z.object({
    number: z.number().describe('the value of "preview" in a confirmation'),
    computedAt: isoTime,
    action: text,
    loss: names,
    notes: names.optional(),
    background: names.optional().describe('facts that hold for every request of this kind'),
    details: names.optional(),
    table: z.array(names).optional().describe('the rows of a copy-back: headings, then the counts of each table'),
    fingerprint: text.optional(),
  }),
})

const runView = z.object({
  phase: text,
  steps: z.array(
    z.object({
      id: text.describe('the stable ID of this kind of step'),
      subject: text.optional(),
      name: text,
      status: text,
      startedAt: isoTime.optional(),
      seconds: z.number().optional(),
      detail: text.optional(),
    }),
  ),
  paused: z.boolean(),
  isIrreversible: z.boolean(),
  isCancellable: z
    .boolean()
    .optional()
    .describe('true while a finished switch only waits, and a cancellation ends that wait'),
  blockedBy: text.optional().describe('the run that holds a lock for which this run waits'),
  awaiting: z.object({ subject: text, reason: text, actions: names }).optional(),
  decision: decision.optional().describe('the request, if the run waits for a confirmation or an approval'),
  plan: z.object({ hash: text, text: names, approvals: names, requiredApprovals: z.number() }).optional(),
  log: z.array(
    z.object({
      at: isoTime,
      actor: text,
      authentication: text
        .optional()
        .describe('how the server identified the actor; absent if the name was only declared'),
      updateId: text.optional().describe('the ID of the Temporal update, if it named no actor'),
      action: text,
      reason: text,
      step: text.optional(),
      secondPerson: text.optional(),
      refused: text.optional(),
    }),
  ),
})

export const runResponse = z
  .object({
    ...runFields,
    runId: text
      .optional()
      .describe(
        'the ID of this execution in Temporal; the report of a drill, restore or failover is at /reports/{runId}',
      ),
    status: text.describe('the status in Temporal, such as RUNNING, COMPLETED or FAILED'),
    input: z.record(text, z.unknown()).optional(),
    origin: z.object({ startedBy: text, reason: text, schedule: text, parent: text }).partial().optional(),
    result: z.unknown().optional().describe('the result of the workflow, which depends on its type'),
    samples: z
      .array(
        z.object({
          table: text,
          columns: z.array(text),
          rows: z.array(z.array(text)),
          kind: z.enum(['removed', 'conflicts']).optional(),
          file: text.optional(),
        }),
      )
      .optional()
      .describe(
        'sample rows and conflicts of a repair; only for an admin, and only if the server can read the disk of the worker',
      ),
    failure: runFailure.optional(),
    lastAttempt: z
      .object({ outcome: z.enum(['failed', 'degraded']), failure: runFailure, nextAttemptAt })
      .optional()
      .describe('set while a scheduled run waits for the end of an outage'),
    progress: z
      .array(z.object({ phase: text, bytes: z.number(), totalBytes: z.number(), secondsLeft: z.number() }).partial())
      .optional(),
    view: runView.optional(),
    viewProblem: text.optional().describe('why "view" is missing; usually no worker answered'),
  })
  .describe('The run')

export const startedRunResponse = z
  .object({
    run: text.describe('the ID of the run in this API, the Temporal UI and the command line'),
    status: text.describe('the URL path of the state of the run'),
    events: text.describe('the URL path of the progress of the run, as server-sent events'),
  })
  .describe('The run has started')

export const cancelResponse = z.object({ run: text, cancelRequested: z.literal(true) }).describe('The run is stopping')

export const updateResponse = z
  .object({ accepted: z.literal(true), message: text })
  .describe('The run has accepted the action')
