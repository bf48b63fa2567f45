/** Activities that plan a rehearsal and clone a failover group from its backup. They only read from production. */
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { resolveObjectives } from '../../src/config/objectives.ts'
import { type FailoverGroupConfig, usesPgbackrest, isCluster } from '../../src/config/schema.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { errors } from '../../src/core/errors.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { requireSpace, resolveServerBinDir } from '../../src/drivers/postgres-physical/restore.ts'
import { locateNamed } from '../../src/failover/rehearsal/name-server.ts'
import { defineScratchGroup, startScratchPair } from '../../src/failover/rehearsal/scratch-group.ts'
import { querySite, type Site } from '../../src/failover/site.ts'
import { listSteps, planSteps } from '../../src/failover/steps/registry.ts'
import { findUnconfirmedCommits } from '../../src/failover/synchronous/assess.ts'
import { readSynchronousState } from '../../src/failover/synchronous/state.ts'
import { makeScratchFolder } from '../../src/postgres/instance/isolated-instance.ts'
import { quoteIdentifier } from '../../src/postgres/sql/quote.ts'
import { findProgram } from '../../src/util/process/command.ts'
import { SCRATCH_USER } from '../../src/util/process/launch.ts'
import { findPrimarySite, getSourceConfigOnHost } from '../backup/source-host.ts'
import { getFailoverGroup, getOtherSiteName, resolveSite } from '../failover/resolve-site.ts'
import { instanceDir, withAttemptInstance } from '../restore/instance-dirs.ts'
import { getRepositoryId, type InstanceRecord, writeInstanceRecord } from '../restore/instance-records.ts'
import { type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import { getSourceConfig, openRecoveryPoint, type RecoveryPointRef, type Services } from '../runtime/services.ts'
import { getTraits } from '../../src/drivers/registry.ts'
import { usesPatroni } from '../../src/config/nodes.ts'

interface PlanRequest {
  group: string
  host?: string
  scenario?: string
  /** True if the drill simulates the outage of a site. */
  hasOutage?: boolean
}

interface CloneRequest extends RecoveryPointRef {
  group: string
  instance: string
  /** The server settings to copy, from `planRehearsal`. */
  settings: Record<string, string>
  /** If true, the clone replays all archived WAL, as a recovery after the loss of a site would. */
  replaysWal?: boolean
}

/**
 * The primary, the standby, and the copy of the old primary that a failback keeps until it has exported the lost
 * writes.
 */
const CLUSTER_COPIES = 3
/** An instance expires only after its run has ended. The delay covers the time until Temporal lists a new run. */
const EXPIRY_MS = 10 * 60_000

/** Creates the activities that prepare a rehearsal. */
export function createRehearsalActivities(services: Services) {
  return {
    /**
     * Reads the settings of the production primary, and selects the scratch host: by default the host of the current
     * standby. If the drill simulates the outage of a server's site, reads the surviving server instead, and selects
     * its host.
     *
     * @throws CONFIG_INVALID if the group has no physical source.
     * @throws SOURCE_UNREACHABLE if the group has no primary.
     * @throws SOURCE_UNFIT if the cluster has tablespaces.
     */
    planRehearsal: withContext(async ({ group: name, host, scenario, hasOutage }: PlanRequest, { signal }) => {
      const group = getFailoverGroup(services.config, name)
      const { source, primary, sites } = group
      if (source === undefined || !isCluster(getSourceConfig(services.config, source)))
        throw errors.configInvalid(`Cannot rehearse ${name}: it has no physical backups to clone`, {
          object: name,
          next: `set failoverGroups.${name}.source to a postgres-physical source`,
        })
      if (usesPatroni(group))
        throw errors.configInvalid(
          `Cannot rehearse ${name}: its clones would run without Patroni, so the result would prove nothing`,
          {
            object: name,
            next: `test the real switch with holdfast drill run --scope failover ${name}, and the backups with --scope restore`,
          },
        )
      const from = sites[primary] ? await findPrimarySite(group) : primary
      const direction = { group: name, from, to: getOtherSiteName(group, from) }
      const current = await resolveSite(group, sites[from] ? from : direction.to, signal)
      await refuseTablespaces(name, current)
      const { settings, isSynchronous, lossReason } = await readReplication(current, direction)
      const skippedProof = lossReason
        ? [`The proof that no commit is lost: a real failover may need --accept-loss, because ${lossReason}.`]
        : []
      return {
        source,
        host: host ?? sites[direction.to]?.host ?? current.host,
        primary,
        standby: getOtherSiteName(group, primary),
        settings,
        isSynchronous,
        acceptLoss: !isSynchronous || lossReason !== undefined,
        objectives: resolveObjectives(services.config, group.objectives, scenario),
        // The steps of a real failover from the present state, for their prechecks. Any of them could reach the lost
        // site.
        direction,
        steps: hasOutage ? [] : planSteps({ ...direction, config: services.config, group, mode: 'planned' }),
        skipped: [...skippedProof, ...listSkippedParts(group)],
      }
    }),

    /**
     * Checks that this host can run a rehearsal, without changing anything.
     *
     * @throws TOOL_MISSING if a program is missing.
     * @throws SPACE_SHORT if the scratch directory is too small.
     */
    checkRehearsalHost: withContext(async (point: RecoveryPointRef, { host, signal }) => {
      const { manifest } = await openRecoveryPoint(services, point, signal)
      const { config, binDir } = await findServerPrograms(services, manifest, point.source, host)
      requirePrograms(host, {
        bind9: [locateNamed()],
        'bind9-dnsutils': ['nsupdate', 'dig'],
        pgbackrest: usesPgbackrest(config) ? ['pgbackrest'] : [],
        postgresql: ['pg_ctl', 'pg_basebackup', 'pg_rewind', 'pg_waldump', 'psql'].map((name) => join(binDir, name)),
      })
      const alternative = `set sources.${point.source}.scratchDir or the drill's host. A rehearsal needs ${CLUSTER_COPIES} copies of the cluster`
      await requireSpace(services.scratchRoot(config), CLUSTER_COPIES * manifest.sizeBytes, alternative)
    }),

    /** Creates and starts the scratch group. Returns the name of its instance, which is also the name of the group. */
    cloneGroup: withContext((request: CloneRequest, context) => cloneGroup(services, request, context)),

    /** Waits up to five minutes for a real failover of the group, and returns its workflow ID if one is running. */
    awaitRealFailover: withContext(
      async ({ group }: { group: string }, { signal }): Promise<{ workflowId?: string }> => {
        const query = `WorkflowType = 'failover' AND ${SEARCH_ATTRIBUTES.group.name} = '${group}' AND ExecutionStatus = 'Running'`
        for (const deadline = Date.now() + 300_000; Date.now() < deadline; await delay(5_000, undefined, { signal }))
          for await (const { workflowId } of services.client.workflow.list({ query })) return { workflowId }
        return {}
      },
    ),
  }
}

/** The activities that prepare a rehearsal. */
export type RehearsalActivities = ReturnType<typeof createRehearsalActivities>

async function refuseTablespaces(group: string, primary: Site): Promise<void> {
  const [tablespace] = await querySite<{ spcname: string }>(
    primary,
    'select spcname from pg_tablespace where oid > 1664',
  )
  if (!tablespace) return
  throw errors.sourceUnfit(
    `Cannot rehearse ${group}: a standby cannot be cloned with the tablespace ${tablespace.spcname}`,
    {
      object: group,
      next: `test the real failover instead: holdfast drill run --scope failover ${group}`,
    },
  )
}

/**
 * The settings that decide whether a failover loses writes and whether a failback can rewind. `max_replication_slots`
 * also limits origins.
 */
const SETTINGS_SQL = `select name, setting from pg_settings where name in ('synchronous_commit', 'wal_log_hints', 'max_replication_slots')`

/**
 * Reads how a production server replicates. `lossReason` says why a synchronous group could still lose a commit in a
 * crash.
 */
async function readReplication(server: Site, { from, to }: { from: string; to: string }) {
  const rows = await querySite<{ name: string; setting: string }>(server, SETTINGS_SQL)
  const settings = Object.fromEntries(rows.map(({ name, setting }) => [name, setting]))
  const state = await readSynchronousState(server)
  if (state.names === '') return { settings, isSynchronous: false, lossReason: undefined }
  // Production may name further standbys, which the scratch group lacks.
  settings['synchronous_standby_names'] = `ANY 1 (${[from, to].map(quoteIdentifier).join(', ')})`
  const lossReason =
    server.name === from ? findUnconfirmedCommits(from, to, state) : `the drill could not read the settings of ${from}`
  return { settings, isSynchronous: true, lossReason }
}

/** Lists the parts of the group's real plan that a rehearsal does not run. */
function listSkippedParts(group: FailoverGroupConfig): string[] {
  const { fence, traffic, checks, approvals, clientConnection } = group
  const httpChecks = checks.flatMap((check) => ('http' in check ? new URL(check.http) : []))
  return [
    ...listSteps(group).map(({ step }) => `The step ${step.name} (${step.type}): it would act on production.`),
    ...(clientConnection ? ['The test write through clientConnection: it would reach production.'] : []),
    'The real standby, its restore_command and the supervisor commands: Holdfast controlled the scratch servers. To check the standby: holdfast standby check',
    'A host that does not answer, and the attestation of its fence: the worker fenced the crashed scratch server.',
    ...fence.flatMap((entry) =>
      entry.type === 'command' ? `The fence command of ${entry.site}: it would isolate the real host.` : [],
    ),
    ...traffic.map(
      ({ type, record }) => `The update of ${record} through ${type}: a private name server took its place.`,
    ),
    ...(traffic.length === 0
      ? ['DNS or any other redirection of the real clients: the group has no traffic setting.']
      : []),
    ...httpChecks.map(({ origin, pathname }) => `The check GET ${origin}${pathname}: it would test the real service.`),
    ...(approvals.count > 0 ? ['The approvals: the measured times do not include any wait for people.'] : []),
    'The WAL archive and the backup after the failback: scratch servers do not write to a repository.',
    'The network between the sites and the production load: both servers ran on one host, with one client. A real standby can lag further.',
  ]
}

async function findServerPrograms(services: Services, manifest: Manifest, source: string, host: string | undefined) {
  const config = getSourceConfigOnHost(services.config, source, host)
  return { config, binDir: await resolveServerBinDir({ config: getTraits(config), manifest }) }
}

function requirePrograms(host: string | undefined, programsByPackage: Record<string, string[]>): void {
  const isMissing = (program: string) => findProgram({ program }) === undefined
  const missing = Object.values(programsByPackage).flat().filter(isMissing)
  if (missing.length === 0) return
  const packages = Object.keys(programsByPackage).filter((name) => programsByPackage[name]?.some(isMissing))
  throw errors.toolMissing(`Cannot rehearse on ${host}: these programs are missing: ${missing.join(', ')}`, {
    object: missing[0],
    next: `on ${host}, as root: apt-get install --no-install-recommends ${packages.join(' ')}`,
  })
}

async function cloneGroup(
  services: Services,
  request: CloneRequest,
  context: AttemptContext,
): Promise<{ instance: string }> {
  const { source, id, settings } = request
  const { host = '', runId, signal } = context
  const production = getFailoverGroup(services.config, request.group)
  const { manifest, artifacts } = await openRecoveryPoint(services, request, signal)
  const { binDir } = await findServerPrograms(services, manifest, source, host)
  const driver = await services.repositoryDriver(source, host, request.repository)
  const requested = { dir: instanceDir(services, source, request.instance), instance: request.instance }
  return withAttemptInstance(context, driver, requested, async ({ dir, instance }) => {
    const times = { createdAt: new Date().toISOString(), expiresAt: new Date(Date.now() + EXPIRY_MS).toISOString() }
    const origin = {
      source,
      host,
      recoveryPoint: id,
      unfinishedRunId: runId,
      repositoryId: getRepositoryId(services, source),
    }
    const record: InstanceRecord = { ...origin, ...times, dir, instance, connect: '', serverNames: [] }
    // The name server starts before the restore, so that its failure does not waste hours.
    const onCreated = async () => {
      await writeInstanceRecord(record)
      await makeScratchFolder(dir, SCRATCH_USER)
      record.scratchGroup = await defineScratchGroup(production, { dir, host, binDir, signal })
    }
    const { target } = await driver.restore(context, manifest, artifacts, {
      dir,
      onCreated,
      promote: true,
      to: request.replaysWal ? { endOfLog: true } : undefined,
    })
    const group = record.scratchGroup as FailoverGroupConfig
    const primary = await resolveSite(group, group.primary, signal)
    const standby = await resolveSite(group, getOtherSiteName(group, group.primary), signal)
    context.onProgress({ phase: 'cloning the standby' })
    await startScratchPair({
      primary,
      standby,
      restored: { dataDir: join(dir, 'data'), connection: target.connection },
      settings,
    })
    await writeInstanceRecord(record)
    return { instance }
  })
}
