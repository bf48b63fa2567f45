/**
 * Builds the manual procedure of a switch from the configuration alone: the built-in steps and the user's own, with
 * shell commands.
 */
import { join } from 'node:path'
import type { SiteConfig } from '../../config/schema.ts'
import { doubleQuote, quoteShellArg } from '../../core/shell.ts'
import { formatConnection } from '../../postgres/connection/conninfo.ts'
import { quoteLiteral } from '../../postgres/sql/quote.ts'
import { formatSettings } from '../../postgres/server/server-settings.ts'
import { LIFTED_SETTING } from '../../postgres/replication/standby-names.ts'
import { blockedControlFile, controlFile } from '../control-data.ts'
import { findFenceCommand } from '../fence/command-fence.ts'
import { REMOVE_RULES_SCRIPT } from '../rebuild/close-to-clients.ts'
import { getRebuildPaths } from '../rebuild/progress-file.ts'
import { formatDnsChange } from '../steps/dns.ts'
import { getStepHost, getStepType, listSteps } from '../steps/registry.ts'
import type { SwitchContext } from '../steps/step-type.ts'
import { formatCommand, formatPsql, formatSecret, formatTemplate } from './shell.ts'
import type { FailoverGroupConfig } from '../../config/sections/failover-groups.ts'

type GroupSwitch = SwitchContext & { group: FailoverGroupConfig }

/** One step of a procedure. Each of `commands` may only run if the previous one has succeeded. */
export interface RunbookStep {
  title: string
  /** The host on which the commands must run as root. By default, any machine that reaches the servers will do. */
  host?: string
  note?: string
  commands: string[]
}

/** The steps of a switch, and the steps that abandon it before the promotion. */
export interface Procedure {
  mode: GroupSwitch['mode']
  steps: RunbookStep[]
  rollback: RunbookStep[]
}

/**
 * Builds the procedure for one direction and mode. It has the order of the workflow, but keeps to steps that a person
 * can do by hand.
 */
export function buildProcedure(context: GroupSwitch): Procedure {
  const { from, to, mode } = context
  const before = listOwnSteps(context, 'before')
  const after = listOwnSteps(context, 'after')
  const isPlanned = mode === 'planned'
  const checkStandby = requireTrue(context, to, 'pg_is_in_recovery()')
  const checkStreaming = requireTrue(
    context,
    to,
    "exists (select from pg_stat_wal_receiver where status = 'streaming')",
  )
  const steps = [
    { title: `check that ${to} is a standby`, commands: isPlanned ? [checkStandby, checkStreaming] : [checkStandby] },
    ...before.map(({ run }) => run),
    ...(isPlanned ? stopCleanly(context) : fenceFailedSite(context)),
    promote(context),
    admitClients(context),
    ...changeDns(context),
    ...(isPlanned ? [rejoin(context)] : []),
    ...before.flatMap(({ release }) => release ?? []),
    ...after.map(({ run }) => run),
    testService(context),
  ]
  const undone = before.flatMap(({ undo }) => undo ?? []).reverse()
  return { mode, steps, rollback: [...unfence(context, from), ...undone] }
}

function listOwnSteps(context: GroupSwitch, phase: 'before' | 'after') {
  const { group, to, mode } = context
  const selected = listSteps(group).filter(
    ({ step, ...entry }) => entry.phase === phase && (step.to ?? to) === to && (step.mode ?? mode) === mode,
  )
  return selected.map(({ step, stage }, index) => {
    const type = getStepType(step)
    const { run, undo, undoNote, release } = type.runbook(step, context)
    const host = getStepHost(step, context)
    const parallel = selected[index - 1]?.stage === stage ? ' (in parallel with the previous step)' : ''
    return {
      run: { title: `${step.name}: ${type.describe(step, context)}${parallel}`, host, commands: run },
      undo:
        undo.length > 0 || undoNote ? { title: `undo ${step.name}`, host, note: undoNote, commands: undo } : undefined,
      release: release && { title: `resume ${step.name}`, host, commands: release },
    }
  })
}

const getSite = ({ group }: GroupSwitch, name: string) => group.sites[name] as SiteConfig

/** Returns a psql command for a site. `sql` is a shell word. */
function formatSiteQuery(context: GroupSwitch, name: string, sql: string): string {
  const { user, dbname, sslmode, password } = context.group.database
  const { address, port } = getSite(context, name)
  const environment = password ? `PGPASSWORD=${formatSecret(password, 'database_password')} ` : ''
  return `${environment}${formatPsql(formatConnection({ host: address, port: String(port), user, dbname, sslmode }), 'database', sql)}`
}

const query = (context: GroupSwitch, site: string, sql: string) => formatSiteQuery(context, site, doubleQuote(sql))
const requireTrue = (context: GroupSwitch, site: string, condition: string) =>
  `${query(context, site, `select ${condition}`)} | grep -x t`

const blockStart = (site: SiteConfig) => formatCommand(['mv', controlFile(site), blockedControlFile(site)])
const unblockStart = (site: SiteConfig) => formatCommand(['mv', blockedControlFile(site), controlFile(site)])
const requireClosedPort = ({ address, port }: SiteConfig) =>
  `${formatCommand(['pg_isready', '-h', address, '-p', String(port)])} | grep 'no response'`
const supervise = ({ supervisor }: SiteConfig, ...verbs: (keyof SiteConfig['supervisor'])[]) =>
  verbs.map((verb) => formatCommand(supervisor[verb]))

function stopCleanly(context: GroupSwitch): RunbookStep[] {
  const { from, to } = context
  const site = getSite(context, from)
  const binDir = site.binDir
    ? quoteShellArg(site.binDir)
    : `/usr/lib/postgresql/$(cat ${quoteShellArg(join(site.dataDir, 'PG_VERSION'))})/bin`
  const hasReplayed = formatSiteQuery(context, to, `"select pg_last_wal_replay_lsn() > '$lsn'"`)
  return [
    {
      title: `fence ${from}: stop it, and prevent its restart`,
      host: site.host,
      note: 'The shutdown waits for replication clients, such as change data capture. If it hangs, stop those clients.',
      commands: [
        ...supervise(site, 'mask', 'stop'),
        `control=$(LC_ALL=C ${binDir}/pg_controldata ${quoteShellArg(site.dataDir)})`,
        `echo "$control" | grep 'cluster state: *shut down$'`,
        `lsn=$(echo "$control" | sed -n 's/^Latest checkpoint location: *//p')`,
        blockStart(site),
      ],
    },
    {
      title: `wait until ${to} has replayed all WAL of ${from}`,
      host: site.host,
      note: 'Use the same shell as in the previous step. If this does not finish, roll back.',
      commands: [`until ${hasReplayed} | grep -x t; do sleep 1; done`],
    },
  ]
}

function fenceFailedSite(context: GroupSwitch): RunbookStep[] {
  const { from, to } = context
  const site = getSite(context, from)
  const fence = findFenceCommand(context.group, from)
  return [
    {
      title: `fence ${from}, if its host answers: stop it, and prevent its restart`,
      host: site.host,
      commands: [...supervise(site, 'mask', 'stop'), blockStart(site)],
    },
    {
      title: `fence ${from}, if its host does not answer: ${fence ? 'isolate the host' : 'power the host off'}`,
      note: 'Have a second person confirm this. A host that you cannot reach may still accept writes from clients.',
      commands: [...(fence ? [fence.isolate, fence.verify].map(formatCommand) : []), requireClosedPort(site)],
    },
    {
      title: `determine which writes ${to} lacks`,
      note: `This prints the time of the last transaction that ${to} has replayed. Later writes of ${from} may be lost. Keep the data directory of ${from}, and do not start its server: \`holdfast standby rebuild\` exports those writes.`,
      commands: [query(context, to, 'select pg_last_xact_replay_timestamp()')],
    },
  ]
}

function promote(context: GroupSwitch): RunbookStep {
  const { to, group, mode } = context
  const slot = quoteLiteral(group.database.slot)
  // The slot retains the WAL that the old primary needs to rejoin.
  const createSlot = `select pg_create_physical_replication_slot(${slot}, true) where ${slot} not in (select slot_name from pg_replication_slots)`
  return {
    title: `promote ${to}: the point of no return`,
    commands: [
      ...(mode === 'planned' ? [query(context, to, createSlot)] : []),
      requireTrue(context, to, 'pg_promote()'),
    ],
  }
}

function changeDns(context: GroupSwitch): RunbookStep[] {
  const { group, to } = context
  const changes = group.traffic.map((traffic) => ({
    title: `point ${traffic.record} to ${to}`,
    note:
      traffic.type === 'route53'
        ? 'This replaces the record set. If it has health checks, add them to the JSON first.'
        : undefined,
    commands: formatDnsChange(traffic, { site: to, address: getSite(context, to).address }),
  }))
  const ttl = Math.max(...group.traffic.map((traffic) => traffic.ttl))
  return changes.length > 0
    ? [...changes, { title: 'wait until the old DNS answers have expired', commands: [`sleep ${ttl}`] }]
    : []
}

function rejoin(context: GroupSwitch): RunbookStep {
  const { from, to, group } = context
  const { replicationUser: user, replicationPassword: password, dbname, sslmode, slot } = group.database
  const site = getSite(context, from)
  const { address, port } = getSite(context, to)
  const passfile = password && getRebuildPaths(site.dataDir).passfile
  const conninfo = formatConnection(
    { host: address, port: String(port), user, dbname, sslmode, application_name: from },
    { passfile },
  )
  const settings = formatSettings({ primary_conninfo: conninfo, primary_slot_name: slot })
    .trimEnd()
    .split('\n')
    .map(doubleQuote)
  const createFile = (path: string) => formatCommand(['install', '-m', '600', '/dev/null', path])
  const giveAway = (path: string) => formatCommand(['chown', `--reference=${site.dataDir}`, path])
  const signalFile = join(site.dataDir, 'standby.signal')
  const writePassword = (path: string, secret: string) =>
    `printf '%s\\n' ${formatSecret(secret, 'replication_password')} | sed 's/[\\\\:]/\\\\&/g; s/^/*:*:*:*:/' >${quoteShellArg(path)}`
  return {
    title: `start ${from} as the standby`,
    host: site.host,
    commands: [
      ...(passfile && password ? [createFile(passfile), writePassword(passfile, password), giveAway(passfile)] : []),
      `printf '%s\\n' ${settings.join(' ')} >>${quoteShellArg(join(site.dataDir, 'postgresql.auto.conf'))}`,
      createFile(signalFile),
      giveAway(signalFile),
      unblockStart(site),
      ...supervise(site, 'unmask', 'start'),
      `until ${requireTrue(context, from, "exists (select from pg_stat_wal_receiver where status = 'streaming')")}; do sleep 1; done`,
      query(
        context,
        from,
        `select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = ${quoteLiteral(slot)}`,
      ),
    ],
  }
}

/**
 * Removes the rules that a recent or terminated switch has left in pg_hba.conf. After a crash, also lifts synchronous
 * replication.
 */
function admitClients(context: GroupSwitch): RunbookStep {
  const { to, mode } = context
  const site = getSite(context, to)
  const script = quoteShellArg(REMOVE_RULES_SCRIPT)
  const open = [
    `hba=$(${query(context, to, 'show hba_file')})`,
    `{ sed ${script} "$hba" | cmp -s - "$hba" || sed -i --follow-symlinks ${script} "$hba"; }`,
  ]
  // The same lines that `addLiftLines` writes, so that Holdfast restores the setting.
  const liftLines = `select format(E'%s = %L\\n%s = %s', name, '', '${LIFTED_SETTING}', ltrim(quote_literal(setting), 'E')) from pg_settings where name = 'synchronous_standby_names' and setting <> ''`
  const lift = `${query(context, to, liftLines)} >>${quoteShellArg(join(site.dataDir, 'postgresql.auto.conf'))}`
  const isPlanned = mode === 'planned'
  return {
    title: `let ${to} accept clients${isPlanned ? '' : ', and commit without a synchronous standby'}`,
    host: site.host,
    note: isPlanned
      ? `With synchronous replication, commits wait until ${context.from} is started as the standby.`
      : '`holdfast failback` and `holdfast standby rebuild` restore `synchronous_standby_names`, if it was set.',
    commands: [...open, ...(isPlanned ? [] : [lift]), query(context, to, 'select pg_reload_conf()')],
  }
}

function testService(context: GroupSwitch): RunbookStep {
  const { group, to } = context
  // A standby refuses to assign a transaction ID, and the function needs no privilege.
  const write = 'select txid_current()'
  // The commit of that write has no data, so it never waits for a synchronous standby.
  const canCommit = `current_setting('synchronous_standby_names') = '' or exists (select from pg_stat_replication where sync_state in ('sync', 'quorum'))`
  const checks = group.checks.map((check, index) =>
    'sql' in check
      ? `${query(context, to, check.sql)} | grep -x t`
      : `curl -sS -o /dev/null -w '%{http_code}\\n' ${formatTemplate(check.http, `check_${index + 1}_url`)} | grep -x ${check.status}`,
  )
  return {
    title: `test a write on ${to}${group.clientConnection ? ' through the address of the clients' : ''}, and run the checks`,
    note: `If the first command fails, commits hang: \`synchronous_standby_names\` on ${to} lists no standby that streams.`,
    commands: [
      requireTrue(context, to, canCommit),
      group.clientConnection
        ? formatPsql(group.clientConnection, 'client', doubleQuote(write))
        : query(context, to, write),
      ...checks,
    ],
  }
}

function unfence(context: GroupSwitch, name: string): RunbookStep[] {
  const site = getSite(context, name)
  const release = context.mode === 'unplanned' ? findFenceCommand(context.group, name)?.release : undefined
  const restoreControlFile = `{ test -e ${quoteShellArg(controlFile(site))} || ${unblockStart(site)}; }`
  return [
    ...(release
      ? [{ title: `end the isolation of ${name}, if it was isolated`, commands: [formatCommand(release)] }]
      : []),
    {
      title: `start ${name} again, if it was fenced`,
      host: site.host,
      commands: [
        requireTrue(context, context.to, 'pg_is_in_recovery()'),
        restoreControlFile,
        ...supervise(site, 'unmask', 'start'),
      ],
    },
  ]
}
