/**
 * Input schemas of the workflows, which each run validates first. Inputs refer to the configuration by name and never
 * contain secrets or connection strings.
 */
import { z } from 'zod'
import { DRILL_SCOPES } from './drills.ts'
import {
  asOf,
  confirm,
  confirmable,
  credentials,
  duration,
  group,
  optionalPerson,
  person,
  pitrTarget,
  pointRef,
  reason,
  repository,
  retrieve,
  scenario,
  schemaVersion,
  set,
  shortDuration,
  source,
  time,
  requester,
} from './input-fields.ts'
import { POINT_KINDS, VERIFICATION_DEPTHS } from './queues-and-roles.ts'
import { buildRestoreRequestSchema, selectsBaseBackup } from './restore-request.ts'

/** The target of a point-in-time recovery. */
export type PitrTarget = z.infer<typeof pitrTarget>

/** The kinds of recovery points that a backup can create. `imported` is reserved for imported backups. */
const backupKind = z.enum(POINT_KINDS).exclude(['imported'])

/** Builds the input schema of a public workflow. `fields` can make `requestedBy` or `reason` required. */
const publicInput = <Fields extends z.ZodRawShape>(fields: Fields) => z.strictObject(requester).extend(fields)

const discardInput = publicInput({
  source,
  instance: z.string().min(1, 'use the name that the recovery printed, like pitr-20260115T120000000Z'),
  host: z
    .string()
    .min(1)
    .optional()
    .describe('the host of the instance; by default all hosts of the source are searched'),
})

/**
 * Every workflow type with its description, input schema and an example input. Help and error messages show the
 * example, and a test checks that the example is valid.
 *
 * The schemas are getters, because every run and every lock evaluates this module again, and needs at most one of them.
 */
export const WORKFLOWS = {
  backup: {
    description: 'Take a backup, then verify, replicate and prune as configured',
    get schema() {
      return publicInput({
        source,
        kind: backupKind.default('manual'),
        tags: z.array(z.string()).default([]),
        description: z.string().optional(),
        schemaVersion: z.union([z.string(), z.number()]).optional(),
        verify: z.enum(VERIFICATION_DEPTHS).optional().describe('verify the backup immediately, at this depth'),
        wait: z.boolean().optional().describe('if another run holds the source, wait instead of failing with BUSY'),
        repository: repository.describe('store the backup only in this repository of the source'),
      })
    },
    example: { source: 'orders' },
  },
  backupWhenDue: {
    description: 'Take a backup if the source has reached the configured number of new entries',
    get schema() {
      return publicInput({ source, kind: backupKind.default('snapshot') })
    },
    example: { source: 'orders', kind: 'snapshot' },
  },
  backupSet: {
    description: 'Back up several sources together, and record them as a recovery set',
    get schema() {
      return publicInput({
        set,
        kind: backupKind.default('manual'),
      })
    },
    example: { set: 'everything' },
  },
  verifyRestore: {
    description: 'Restore a recovery point to a temporary instance and compare it with the source',
    get schema() {
      return publicInput({
        source,
        recoveryPoint: pointRef.default('latest'),
        depth: z.enum(VERIFICATION_DEPTHS).default('full'),
        isReadBack: z
          .boolean()
          .optional()
          .describe('internal, and refused in a request: a replication sets it to skip recently read objects'),
        keep: z.boolean().default(false),
        repository,
        asOf,
        retrieve: z
          .boolean()
          .default(false)
          .describe('retrieve the recovery point from an archive storage class first, which takes hours'),
      })
    },
    example: { source: 'orders', depth: 'full' },
  },
  restore: {
    description: 'Restore a recovery point to a new instance, to a named server, or in place after a confirmation',
    get schema() {
      return buildRestoreRequestSchema().safeExtend({ requestedBy: optionalPerson })
    },
    example: { source: 'orders', recoveryPoint: 'latest', requestedBy: 'ana' },
  },
  pointInTimeRecovery: {
    description: 'Recover a new instance to a time, a WAL position or a named restore point',
    get schema() {
      return buildRestoreRequestSchema()
        .safeExtend({ target: pitrTarget })
        .refine(
          selectsBaseBackup,
          'the target selects the recovery point, and the destination is a new instance. Otherwise start restore',
        )
    },
    example: { source: 'orders', target: { time: '2026-01-15T12:00:00Z' } },
  },
  copyBack: {
    description:
      'Undo a mistake, or copy tables, missing rows or old values from a restored instance into the live database',
    get schema() {
      return discardInput
        .extend({
          tables: z.array(z.string().min(1)).min(1, 'name a table, like public.orders'),
          into: z
            .string()
            .min(1)
            .optional()
            .describe('create a table of this name with all rows, and leave the live table unchanged'),
          dependents: z
            .enum(['with', 'only'])
            .optional()
            .describe(
              'recreate the views, foreign keys and other objects that were dropped with the tables; only: do not copy the tables',
            ),
          triggers: z.boolean().default(true).describe('false: do not fire the triggers of the live tables'),
          revert: z
            .array(z.string().min(1))
            .min(1)
            .optional()
            .describe('put the old values of these columns back, as the restore has prepared; changes live rows'),
          sql: z
            .boolean()
            .optional()
            .describe('change nothing, and write the repair as a script for psql on the worker; counts as a download'),
          confirm,
          credentials,
          review: z
            .boolean()
            .default(false)
            .describe('show the changes, and wait for a confirmation; ignored with into'),
          ...confirmable,
          requestedBy: optionalPerson,
        })
        .refine(({ into, tables }) => into === undefined || tables.length === 1, {
          error: 'a new table can be created from only one table',
          path: ['into'],
        })
        .refine(({ revert, into, dependents, tables }) => !revert || (!into && !dependents && tables.length === 1), {
          error: 'a revert takes one table, and neither into nor dependents',
          path: ['revert'],
        })
        .refine(
          ({ sql, into, dependents, confirm, credentials }) => !(sql && (into || dependents || confirm || credentials)),
          {
            error: 'a script only repairs existing tables, and takes none of into, dependents, confirm and credentials',
            path: ['sql'],
          },
        )
    },
    example: { source: 'orders', instance: 'restore-0a1b2c3d4e5f', tables: ['public.orders'], requestedBy: 'ana' },
  },
  recoverSite: {
    description: 'After a total loss: restore a whole set, in the order of its dependencies',
    get schema() {
      return publicInput({
        set,
        recoverySet: z
          .string()
          .optional()
          .describe('the id of a recovery set, like 20251018_214530_everything; by default the newest complete one'),
        requestedBy: person,
        confirm,
        asOf,
        scenario,
        ...confirmable,
      })
    },
    example: { set: 'everything', requestedBy: 'ana' },
  },
  rebuildProjection: {
    description: 'Rebuild a projection through the admin API of its application',
    get schema() {
      return publicInput({
        projection: z.string().min(1, 'use the name of a projection in holdfast.yaml'),
        parameters: z
          .record(z.string(), z.json())
          .default({})
          .describe('parameters that override the configured body, like from_sequence'),
        requestedBy: person,
      })
    },
    example: { projection: 'causal-graph', parameters: { from_sequence: 0 }, requestedBy: 'ana' },
  },
  migrate: {
    description: 'Back up, migrate and check; restore the backup if the migration or its check fails',
    get schema() {
      return publicInput({
        source,
        schemaVersion: schemaVersion.describe('the schema version to migrate to'),
        run: z.string().min(1, 'use the name of a migration of the source, like default'),
        from: schemaVersion
          .optional()
          .describe('the schema version before the migration, which is recorded with the backup'),
        description: z.string().optional(),
        requestedBy: optionalPerson,
      })
    },
    example: { source: 'orders', schemaVersion: 3, run: 'default' },
  },
  discardInstance: {
    description: 'Remove an instance that a restore or recovery created',
    get schema() {
      return discardInput
    },
    example: { source: 'orders', instance: 'pitr-20260115T120000000Z' },
  },
  keepInstance: {
    description: 'Keep a restored instance until it is discarded, instead of letting it expire',
    get schema() {
      return discardInput.extend({ requestedBy: optionalPerson })
    },
    example: { source: 'orders', instance: 'restore-0a1b2c3d4e5f', requestedBy: 'ana' },
  },
  dropKeptDatabase: {
    description: 'Drop the old database that a restore in place has kept',
    get schema() {
      return publicInput({
        source,
        database: z.string().min(1, 'use the name that the restore printed, like orders_pre_restore_20260115_120000'),
        confirm,
        ...confirmable,
        credentials,
        requestedBy: person,
      })
    },
    example: { source: 'orders', database: 'orders_pre_restore_20260115_120000', requestedBy: 'ana' },
  },
  updateWarmStandby: {
    description: 'Bring the warm standby of a source to the newest backup',
    get schema() {
      return publicInput({ source, compare: z.boolean().optional().describe('also compare all rows with the backup') })
    },
    example: { source: 'orders' },
  },
  promoteWarmStandby: {
    description: 'Make the warm standby of a source a database that applications can use',
    get schema() {
      return publicInput({
        source,
        recoveryPoint: pointRef
          .optional()
          .describe('the recovery point to apply first; by default the newest that is not held back'),
        confirm: z
          .string()
          .optional()
          .describe('promote without a preview: its fingerprint; without its /ID, any recovery point'),
        ...confirmable,
        scenario,
        requestedBy: person,
      })
    },
    example: { source: 'orders', requestedBy: 'ana' },
  },
  failover: {
    description:
      'Move a failover group to its other site: checks, approval, fence, promotion, DNS, first successful write',
    get schema() {
      return publicInput({
        group,
        mode: z.enum(['planned', 'unplanned']),
        to: z.string().optional().describe('the site to promote; if set, a repeated request cannot switch back'),
        reason,
        requestedBy: person,
        failedAt: time.optional().describe('when the outage began; the report measures the downtime from this time'),
        acceptLoss: z.boolean().default(false).describe('continue even if the standby is or may be missing writes'),
        skipSteps: z
          .array(z.string())
          .optional()
          .describe("names of the group's own steps to leave out; the run then ends as degraded"),
        scenario,
      })
    },
    example: { group: 'orders', mode: 'unplanned', to: 'west', reason: 'east is down', requestedBy: 'ana' },
  },
  failback: {
    description: 'Move a failover group back to the site that failed',
    get schema() {
      return publicInput({ group, reason, requestedBy: person, scenario })
    },
    example: { group: 'orders', reason: 'east is back', requestedBy: 'ana' },
  },
  rebuildStandby: {
    description: 'Rebuild the standby from any state while the primary keeps running',
    get schema() {
      return publicInput({
        group,
        requestedBy: optionalPerson,
        discardOldData: z
          .boolean()
          .default(false)
          .describe(
            'internal, and refused in a request: a restore in place sets it if the standby has no data of its own',
          ),
      })
    },
    example: { group: 'orders', requestedBy: 'ana' },
  },
  evaluateReadiness: {
    description: 'Run the failover readiness checks without changing anything',
    get schema() {
      return publicInput({ group })
    },
    example: { group: 'orders' },
  },
  drill: {
    description: 'Test a restore or a failover, or hold a tabletop exercise, and record the verdict',
    get schema() {
      return publicInput({
        drill: z.string().min(1).optional().describe('the name of an entry in drills of holdfast.yaml'),
        scope: z
          .enum(DRILL_SCOPES)
          .optional()
          .describe('run a drill without an entry; the settings below apply only then'),
        subject: z
          .string()
          .min(1)
          .optional()
          .describe('the source, set, failover group or, for a tabletop exercise, scenario'),
        scenario: z.string().min(1).optional().describe('the scenario whose objectives apply'),
        from: z
          .enum(['newest', 'random', 'random-time'])
          .optional()
          .describe('restore: the recovery point or moment to restore'),
        server: z.string().min(1).optional().describe('restore: the server that PostgreSQL dumps are restored to'),
        host: z
          .string()
          .min(1)
          .optional()
          .describe('rehearsal, or restore without a site: the host of the scratch servers'),
        stay: duration.optional().describe('failover: how long the other site serves'),
        answerWithin: duration.optional().describe('tabletop: the time allowed for each answer'),
        dueAt: time.optional().describe('send the notice as configured, and start at this time instead of now'),
        requestedBy: person,
        reason: reason.default('drill'),
      }).refine(
        ({ drill, scope, subject, scenario, from, server, host, stay, answerWithin }) =>
          drill ? !(scope ?? subject ?? scenario ?? from ?? server ?? host ?? stay ?? answerWithin) : scope && subject,
        {
          error: 'specify either the name of a configured drill without other settings, or a scope and a subject',
          path: ['drill'],
        },
      )
    },
    example: { requestedBy: 'ana', drill: 'monthly-restore' },
  },
  replicate: {
    description: 'Replicate missing recovery points to the replica repositories of a source',
    get schema() {
      return publicInput({
        source,
        to: z
          .string()
          .min(1, 'use the name of a repository in replicas of the source, like dr')
          .optional()
          .describe('the replica repository; by default all replica repositories of the source'),
        retrieve,
      })
    },
    example: { source: 'orders', to: 'dr' },
  },
  retention: {
    description: 'Delete the recovery points that the rules no longer keep',
    get schema() {
      return publicInput({
        source: source.optional(),
        repository,
        dryRun: z.boolean().default(false),
        acceptGap: z.boolean().optional().describe('confirm the clock after a long time without a backup'),
      }).refine((input) => input.repository === undefined || input.source !== undefined, {
        error: 'a repository needs a source: name the source, too',
        path: ['source'],
      })
    },
    example: { source: 'orders', dryRun: true },
  },
  deleteRecoveryPoint: {
    description: 'Delete one recovery point',
    get schema() {
      return publicInput({
        source,
        recoveryPoint: pointRef,
        repository,
        confirm,
        ...confirmable,
        requestedBy: optionalPerson,
      })
    },
    example: { source: 'orders', recoveryPoint: '20251018_214530_manual', confirm: '20251018_214530_manual' },
  },
  holdRecoveryPoint: {
    description: 'Protect a recovery point from deletion, or release it',
    get schema() {
      return publicInput({
        source,
        recoveryPoint: pointRef,
        repository,
        held: z.boolean().default(true),
        acceptShrink: z
          .boolean()
          .default(false)
          .describe('accept the drop in size that caused this hold; held is ignored'),
        requestedBy: person,
        reason,
      })
    },
    example: { source: 'orders', recoveryPoint: '20251018_214530_manual', requestedBy: 'ana', reason: 'legal case' },
  },
  importBackups: {
    description: 'Import backups that were taken before Holdfast',
    get schema() {
      return publicInput({
        source,
        from: z
          .array(z.string().min(1))
          .default([])
          .describe('files and folders on the host of the source; empty for postgres-physical'),
        dryRun: z.boolean().default(false),
        requestedBy: person,
      })
    },
    example: { source: 'orders', from: ['/var/backups/orders'], requestedBy: 'ana' },
  },
  rotateKeys: {
    description: 'Make recovery points decryptable by the currently configured recipients',
    get schema() {
      return publicInput({
        source: source.optional(),
        dryRun: z.boolean().default(false),
        retrieve,
      })
    },
    example: { source: 'orders', dryRun: true },
  },
  checkKeys: {
    description: 'Check that the recovery points can still be decrypted',
    get schema() {
      return publicInput({ source: source.optional() })
    },
    example: { source: 'orders' },
  },
  checkRepository: {
    description: 'Check the records and the data of repositories, and optionally repair them from replicas',
    get schema() {
      return publicInput({
        repository: repository.describe('by default all repositories'),
        read: z.enum(['all', 'part', 'none']).default('all').describe('the data to read; part is the next thirteenth'),
        repair: z.boolean().default(false).describe('replace damaged and missing objects by intact copies'),
      })
    },
    example: { repository: 'hot', read: 'part' },
  },
  notify: {
    description: 'Send notifications about new, changed and resolved incidents',
    get schema() {
      return publicInput({
        repeatFor: shortDuration.default('0s').describe('how long to repeat the check while there is nothing to send'),
        interval: shortDuration.default('1m').describe('the time between two checks'),
      })
    },
    example: {},
  },
  walSwitch: {
    description: 'End the current WAL segment, so that an idle database is archived too',
    get schema() {
      return publicInput({ source })
    },
    example: { source: 'orders' },
  },
} as const

/** The name of a public workflow. */
export type WorkflowType = keyof typeof WORKFLOWS
/** The input of a workflow as a caller writes it: fields with a default are optional. */
export type WorkflowInput<T extends WorkflowType> = z.input<(typeof WORKFLOWS)[T]['schema']>
/** A workflow that a result suggests. `input` is complete, and can be passed to `temporal workflow start`. */
export type NextWorkflow = {
  [T in WorkflowType]: { description: string; workflowType: T; input: WorkflowInput<T> }
}[WorkflowType]
/** The input of a workflow after validation, with its defaults applied. */
export type ParsedInput<T extends WorkflowType> = z.output<(typeof WORKFLOWS)[T]['schema']>
/**
 * The input of the workflow that copies tables from a restored instance back into the live database, and of its
 * activity.
 */
export type CopyBackInput = Omit<ParsedInput<'copyBack'>, 'review' | keyof typeof confirmable>
