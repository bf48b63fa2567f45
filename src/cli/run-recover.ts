/** Asks the questions of `recover`, and prints its plan and its result. The work is in src/restore/kit. */
import { basename, dirname, join, resolve } from 'node:path'
import { viewConfigAsOf } from '../config/as-of.ts'
import { parseConfig } from '../config/load.ts'
import { getConfigEntry, getSourceConfig } from '../config/lookup.ts'
import { DEFAULT_CONFIG_FILE } from '../config/read-file.ts'
import type { ReplayPlan } from '../contract/wal-recovery.ts'
import type { Progress } from '../core/progress.ts'
import { openRecovery } from '../restore/kit/recover.ts'
import { formatWarnings } from '../results/format-result.ts'
import { type Config, isDump, isFolder } from '../config/schema.ts'
import { separateServerSources } from '../config/discovery/server-sources.ts'
import { EXIT, HoldfastError, messageOf } from '../core/errors.ts'
import { formatColumns, formatBytes } from '../core/format.ts'
import { quoteShellArg, parseNameValuePairs } from '../core/shell.ts'
import { describeConnection, formatConnection, parseConnection, queryValue } from '../postgres/connection/client.ts'
import { resolveArgumentSecret } from '../util/settings/secrets.ts'
import { prompt } from './confirm.ts'
import { type CommandContext, EarlyExit, withInterruptSignal } from './context.ts'
import { openKit } from '../restore/kit/kit-file.ts'
import { locateRepositories, requireUnmovedRepositories } from '../restore/kit/locate-repositories.ts'
import { prepareDatabases } from '../restore/kit/recover-databases.ts'
import { selectCredentials } from '../restore/kit/select-credentials.ts'
import { unpackKit } from '../restore/kit/unpack.ts'
import { formatNotHeld, readPassphrase } from './recovery-kit.ts'
import { removeOrphanedDirs } from '../driver-kit/orphaned-dirs.ts'

/** The arguments of `holdfast recover`. `to`, `point` and `repository` are lists of `name=value`. */
interface RecoverOptions {
  kit: string
  into?: string
  server?: string
  to?: string[]
  point?: string[]
  set?: string
  time?: string
  repository?: string[]
  skipUnrestorable?: boolean
  acceptDifference?: string[]
  role?: string[]
  passphraseFile?: string
}

/**
 * Asks a question on the terminal. Returns undefined if no terminal is attached, or if the answer to a question without
 * a suggestion is empty.
 */
type Ask = (question: string, options?: { suggestion?: string; isHidden?: boolean }) => Promise<string | undefined>

/** Unpacks the kit, and restores each source that has `awaitingRecovery`. Can be repeated. Returns the exit code. */
export async function recoverFromKit(context: CommandContext, options: RecoverOptions): Promise<number> {
  const { output } = context
  const targets = new Map(Object.entries(parseNameValuePairs(options.to ?? [], '--to', 'uploads=/srv/uploads')))
  const points = parseNameValuePairs(options.point ?? [], '--point', 'orders=20260115_033000_logical')
  const locations = parseNameValuePairs(options.repository ?? [], '--repository', 'hot=/mnt/backups')
  const kit = await openKit(options.kit, await readPassphrase(options.passphraseFile))
  const original = parseConfig(kit.config, kit.configFile)
  const named = [...targets.keys(), ...Object.keys(points)]
  // Only the repository knows the sources of a server source.
  if (!separateServerSources(original).serverSources) for (const name of named) getSourceConfig(original, name)
  for (const name of Object.keys(locations)) getConfigEntry('repository', original.repositories, name)
  if (options.set !== undefined) getConfigEntry('set', original.sets, options.set)

  const ask: Ask = async (question, { suggestion, isHidden } = {}) => {
    if (!output.live || !process.stdin.isTTY) return undefined
    const answer = await prompt(`${question}${suggestion ? ` [${suggestion}]` : ''}: `, { isHidden })
    if (answer === undefined)
      throw new EarlyExit(EXIT.unconfirmed, { outcome: 'declined' }, ['Cancelled. No source was restored.'])
    return (isHidden ? answer : answer.trim()) || suggestion
  }
  const recovered = await unpackKit(kit, resolve(options.into ?? '.'))
  await locateRepositories(recovered, kit, locations, ask)
  for (const note of await selectCredentials(recovered, kit, Object.keys(locations))) output.note(note)
  const config = viewConfigAsOf(await prepareDatabases(recovered, context.options.asOf), context.options.asOf)
  const services = await context.wiring.openServices(config)
  const recovery = await openRecovery({ config, services, recovered }, options.time)
  try {
    await requireUnmovedRepositories(services, config, recovered.file)
    for (const name of named) getSourceConfig(config, name)
    const { plan, servers, warnings } = await recovery.plan(new Map(Object.entries(points)), options.set)
    const rows = plan.map(({ name, point, holders, replay, isVerified = point?.verified }) => [
      ...[name, getSourceConfig(config, name).driver, replay ? formatReplay(replay) : (point?.id ?? 'NONE')],
      ...[
        point ? formatBytes(point.sizeBytes) : '-',
        isVerified ? 'yes' : replay ? 'not up to that moment' : 'NO',
        holders.join(', '),
      ],
    ])
    const table = formatColumns([['source', 'driver', 'recovery point', 'size', 'verified', 'repositories'], ...rows])
    output.note([...formatWarnings(warnings), ...table, ''].join('\n'))
    const folder = dirname(recovered.file)
    const server = await askForTargets({ config, folder, plan, targets, server: options.server }, ask)

    // An earlier attempt may have been killed.
    await removeOrphanedDirs(Object.values(config.sources))

    const { skipUnrestorable, acceptDifference: acceptDifferences } = options
    const roles = options.role && parseNameValuePairs(options.role, '--role', 'postgres=admin')
    const onProgress = ({ phase }: Progress) => output.progress(phase)
    const choices = { targets, server, roles, skipUnrestorable, acceptDifferences }
    const result = await withInterruptSignal((signal) =>
      recovery.restore({ plan, servers }, { ...choices, signal, onProgress }),
    )
    const { sources, waiting, notes } = result
    warnings.push(...result.warnings)
    if (sources.length === 0 && (options.time ?? options.point ?? options.set) !== undefined)
      warnings.push({
        id: 'point-choice',
        message: `Nothing was restored from the requested moment, because no source in ${recovered.file} waits for its recovery. To recover again, name a new folder with --into`,
      })
    output.result({ config: recovered.file, sources, waiting, warnings, notes, notHeld: kit.notHeld }, [
      ...sources.flatMap(({ source, summary, warnings, notes }) => [
        `${source}: ${summary}`,
        ...[...formatWarnings(warnings), ...notes].map((line) => `  ${line.replaceAll('\n', '\n        ')}`),
      ]),
      ...formatWarnings(warnings),
      ...notes,
      ...formatNotHeld(kit),
      ...formatNextSteps(recovered.file, waiting),
    ])
    if (sources.some(({ state }) => state === 'failed')) return EXIT.failed
    return [warnings, waiting, ...sources.map((source) => source.warnings)].flat().length > 0 ? EXIT.degraded : EXIT.ok
  } finally {
    recovery.close()
    await services.close()
  }
}

function formatReplay({ stopTime, completeAt, replaysAll, isDropped }: ReplayPlan): string {
  if (isDropped) return 'WAL up to its drop'
  // Only a replay finds the last commit of WAL that was not streamed.
  if (completeAt === undefined) return `WAL up to ${replaysAll ? 'its last commit' : stopTime}`
  return `WAL up to ${Date.parse(completeAt) < Date.parse(stopTime) ? completeAt : stopTime}`
}

interface TargetRequest {
  config: Config
  folder: string
  plan: { name: string; point?: object; replay?: object; followsDatabases?: boolean }[]
  /** The answers so far, by source. Receives the new ones. */
  targets: Map<string, string>
  server?: string
}

/** Fills `targets`. Returns the server for databases without a target of their own, if the user has named one. */
async function askForTargets({ config, folder, plan, targets, server }: TargetRequest, ask: Ask) {
  const servers = new Map<string, string>()
  let lastServer: string | undefined
  for (const { name, point, replay, followsDatabases } of plan) {
    if (!(point ?? replay) || followsDatabases) continue
    const source = getSourceConfig(config, name)
    const askFor = (what: string, suggestion?: string) =>
      ask(`Where should ${name} go? Enter ${what}, "keep" if it is intact, or "skip"`, { suggestion })
    let target = targets.get(name)
    if (isDump(source)) {
      target ??= server ?? (await askFor('a server, like host=db user=postgres', lastServer))
      if (target !== 'keep' && target !== 'skip') {
        if (!targets.has(name)) lastServer = target
        if (target !== undefined) servers.set(name, target)
      }
    } else if (!isFolder(source)) target ??= await askFor('a new folder', join(folder, 'restored-data', name))
    else if (source.root !== folder) target ??= await askFor('an empty folder', source.root)
    if (target !== undefined) targets.set(name, target)
  }
  const withPassword = new Map<string, string>()
  for (const [name, target] of servers) {
    if (!withPassword.has(target)) withPassword.set(target, await askForPassword(target, ask))
    targets.set(name, withPassword.get(target) ?? target)
  }
  const shared = server ?? lastServer
  return shared && (withPassword.get(shared) ?? shared)
}

/**
 * Escapes the text in a result of `formatConnection`, such as a password, that `resolveArgumentSecret` would take for a
 * secret reference.
 */
const escapeReferences = (connection: string): string => connection.replace(/\$\{/g, () => '$\\{')

const PASSWORD_ATTEMPTS = 3

/**
 * Returns the connection string, with the user's password if the server demands one. The restore reports any other
 * failure to connect.
 */
async function askForPassword(target: string, ask: Ask): Promise<string> {
  const params = await resolveArgumentSecret(target)
    .then(parseConnection)
    .catch(() => undefined)
  if (!params) return target
  let connection = target
  for (let attempt = 1; attempt <= PASSWORD_ATTEMPTS; attempt += 1) {
    const probe = formatConnection({ dbname: 'postgres', ...parseConnection(await resolveArgumentSecret(connection)) })
    if (!(await queryValue(probe, 'select 1').then(() => false, isPasswordError))) break
    const question = `${attempt > 1 ? 'The server refused that password. ' : ''}Password for ${describeConnection(probe)}`
    const password = await ask(question, { isHidden: true })
    if (password === undefined) break
    connection = escapeReferences(formatConnection(params, { password }))
  }
  return connection
}

/**
 * Returns true if the password was wrong (SQLSTATE 28P01), or if node-postgres had none for SCRAM. That error has no
 * code.
 */
const isPasswordError = (error: unknown): boolean =>
  error instanceof HoldfastError &&
  (error.details['sqlstate'] === '28P01' || /client password must be/.test(messageOf(error.cause)))

function formatNextSteps(file: string, waiting: string[]): string[] {
  const holdfast = process.env['HOLDFAST_COMMAND'] ?? 'holdfast'
  const option = basename(file) === DEFAULT_CONFIG_FILE ? '' : ` --config ${quoteShellArg(basename(file))}`
  const suspended = [
    `No schedule runs for ${waiting.join(', ')}. Repeat this command to continue. If you bring a source back by hand,`,
    `remove its line awaitingRecovery from ${file}.`,
  ]
  return [
    '',
    ...(waiting.length > 0 ? suspended : []),
    'To run Holdfast again, once the old installation is stopped:',
    `  cd ${quoteShellArg(dirname(file))} && ${holdfast} up${option}`,
    `The status then says that Temporal started empty, as expected. To acknowledge that, and to stop the old installation`,
    `if it ever returns: ${holdfast} take-over --here${option}`,
    `Then take new backups, because the existing ones may be older than the recovered data: ${holdfast} backup --all${option}`,
  ]
}
