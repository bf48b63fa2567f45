/** Implements `recover`, which rebuilds an installation from a recovery kit and restores its sources, without Temporal. */
import { basename, dirname, join, resolve } from 'node:path'
import { viewConfigAsOf } from '../../config/as-of.ts'
import { parseConfig } from '../../config/load.ts'
import { getConfigEntry, getSourceConfig, listSourceRepositories } from '../../config/lookup.ts'
import { DEFAULT_CONFIG_FILE } from '../../config/read-file.ts'
import { formatWarnings } from '../../temporal/runs/format.ts'
import { type Config, isDump, isFolder } from '../../config/schema.ts'
import { listWrittenSources, separateServerSources } from '../../config/server-sources.ts'
import { errors, EXIT, HoldfastError, messageOf } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { sortByDependencies } from '../../core/sets.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { markForks } from '../../core/forked-history.ts'
import { chooseForRestore } from '../../core/shrink.ts'
import type { Warning } from '../../core/warnings.ts'
import { describeConnection, formatConnection, parseConnection, queryValue } from '../../postgres/client.ts'
import { resolveArgumentSecret } from '../../schema/secrets.ts'
import { prompt } from '../confirm.ts'
import { type CommandContext, EarlyExit, withInterruptSignal } from '../context.ts'
import type { OpenedServices } from '../../status/opened-services.ts'
import { parseNameValuePairs } from '../offline/restore.ts'
import { formatColumns } from '../output.ts'
import { formatNotHeld } from './export.ts'
import { openKit, readPassphrase } from './kit-file.ts'
import { locateRepositories, requireUnmovedRepositories } from './locate-repositories.ts'
import { loadWithDatabases, prepareDatabases } from './recover-databases.ts'
import { recoverSource, type SourceOutcome } from './recover-source.ts'
import { unpackKit } from './unpack.ts'

/** The arguments of `holdfast recover`. `to`, `point` and `repository` are lists of `name=value`. */
interface RecoverOptions {
  kit: string
  into?: string
  server?: string
  to?: string[]
  point?: string[]
  set?: string
  repository?: string[]
  skipUnrestorable?: boolean
  acceptDifference?: string[]
  passphraseFile?: string
}

/** Asks a question on the terminal. Returns undefined if there is no terminal, or the answer is empty and there is no suggestion. */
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
    if (answer === undefined) throw new EarlyExit(EXIT.unconfirmed, { outcome: 'declined' }, ['Cancelled. No source was restored.'])
    return (isHidden ? answer : answer.trim()) || suggestion
  }
  const recovered = await unpackKit(kit, resolve(options.into ?? '.'))
  await locateRepositories(recovered, kit, locations, ask)
  const prepared = await prepareDatabases(recovered, context.options.asOf)
  const config = viewConfigAsOf(prepared.config, context.options.asOf)
  const services = await context.wiring.openServices(config)
  try {
    await requireUnmovedRepositories(services, config, recovered.file)
    for (const name of named) getSourceConfig(config, name)
    const { plan, warnings } = await planRecovery(services, config, points, options.set)
    warnings.push(...prepared.warnings)
    const rows = plan.map(({ name, point, repositories }) => [
      ...[name, getSourceConfig(config, name).driver, point?.id ?? 'NONE', point ? formatBytes(point.sizeBytes) : '-'],
      ...[point?.verified ? 'yes' : 'NO', repositories.join(', ')],
    ])
    const table = formatColumns([['source', 'driver', 'recovery point', 'size', 'verified', 'repositories'], ...rows])
    output.note([...formatWarnings(warnings), ...table, ''].join('\n'))
    await askForTargets({ config, folder: dirname(recovered.file), plan, targets, server: options.server }, ask)
    const { skipUnrestorable, acceptDifference: acceptDifferences } = options
    const shared = { targets, config, services, recovered, skipUnrestorable, acceptDifferences }
    const sources: SourceOutcome[] = []
    await withInterruptSignal(async (signal) => {
      for (const step of plan) {
        signal.throwIfAborted()
        const blocker = sources.find(({ source, isBlocking }) => isBlocking && step.after.includes(source))?.source
        const onProgress = ({ phase }: { phase: string }) => output.progress(`${step.name}: ${phase}`)
        sources.push(await recoverSource({ ...step, ...shared, blocker, target: targets.get(step.name), signal, onProgress }))
      }
    })
    const after = await loadWithDatabases(recovered, config)
    const waiting = Object.entries({ ...after.sources, ...listWrittenSources(after) }).flatMap(([name, source]) =>
      source.awaitingRecovery ? name : [],
    )
    output.result({ config: recovered.file, sources, waiting, warnings, notHeld: kit.notHeld }, [
      ...sources.flatMap(({ source, summary, warnings, notes }) => [
        `${source}: ${summary}`,
        ...[...formatWarnings(warnings), ...notes].map((line) => `  ${line}`),
      ]),
      ...formatWarnings(warnings),
      ...formatNotHeld(kit),
      ...formatNextSteps(recovered.file, waiting),
    ])
    if (sources.some(({ state }) => state === 'failed')) return EXIT.failed
    return [warnings, waiting, ...sources.map((source) => source.warnings)].flat().length > 0 ? EXIT.degraded : EXIT.ok
  } finally {
    await services.close()
  }
}

/** Reads all repositories, and selects a recovery point for each waiting source, in the order of restore. */
async function planRecovery(services: OpenedServices, config: Config, requested: Record<string, string>, set: string | undefined) {
  const warnings: Warning[] = []
  const warn = (message: string) => warnings.push({ id: 'repository-unreadable', message })
  const read = async (repository: string) => {
    try {
      const catalog = await services.catalog(repository)
      const { points, problems } = await catalog.scan()
      for (const { message } of problems) warn(`${repository}: ${message}`)
      await catalog.checkRepositoryId().catch((error: unknown) => {
        if (points.length === 0) throw error
        warn(messageOf(error))
      })
      return [{ repository, points, sets: set === undefined ? [] : await catalog.listSets(set, ({ message }) => warn(message)) }]
    } catch (error) {
      if (!(error instanceof HoldfastError)) throw error
      const moved = `If it has moved, or you have a copy, add --repository ${repository}=FOLDER. `
      warn(`cannot read the repository ${repository}: ${error.message}. ${moved}If it is lost, see docs/total-loss.md`)
      return []
    }
  }
  const listings = (await Promise.all(Object.keys(config.repositories).map(read))).flat()
  const completeSets = listings.flatMap(({ sets }) => sets.filter(({ complete }) => complete))
  const [record] = completeSets.sort((a, b) => b.id.localeCompare(a.id))
  if (set !== undefined && !record)
    throw errors.notFound(`Cannot recover the set ${set}: no readable repository has a complete backup of it`, {
      object: set,
      next: 'leave --set out, to restore the newest recovery point of each source',
    })
  const plan = listInRestoreOrder(config).flatMap(({ name, after }) => {
    const source = getSourceConfig(config, name)
    if (!source.awaitingRecovery) return []
    const stored = listSourceRepositories(source).flatMap((repository) =>
      (listings.find((listing) => listing.repository === repository)?.points ?? [])
        .filter((point) => point.source === name)
        .map((point) => ({ repository, point })),
    )
    // Only one of the repositories may have the record of a repair. A cluster replays its WAL, which has every repair.
    const points = markForks(
      [...Map.groupBy(stored, ({ point }) => point.id).values()].flatMap(([first, ...others]) =>
        first ? { ...first.point, repairs: first.point.label ? [] : [first, ...others].flatMap(({ point }) => point.repairs ?? []) } : [],
      ),
    )
    const id = new Map(Object.entries(requested)).get(name) ?? record?.members.find((member) => member.source === name)?.id
    const choice = id === undefined ? chooseForRestore(points, Date.now()) : { id, warnings: [] }
    const copies = stored.filter(({ point }) => point.id === choice?.id)
    const repositories = copies.map(({ repository }) => repository)
    return [{ name, after, id, point: copies[0]?.point, repositories, warnings: choice?.warnings ?? [] }]
  })
  return { plan, warnings }
}

/** Orders the sources by the dependencies of all sets. If two sets contradict each other, the first one wins. */
function listInRestoreOrder({ sources, sets }: Config) {
  let ordered = Object.keys(sources).map((name) => ({ name, after: [] as string[] }))
  for (const set of Object.values(sets)) {
    const members = set.sources.map((member) => (typeof member === 'string' ? { name: member, after: [] } : member))
    const listEarlier = (name: string) => {
      const at = members.findIndex((member) => member.name === name)
      return [...(members[at]?.after ?? []), ...(set.order === 'listed' && at > 0 ? members.slice(at - 1, at).map(({ name }) => name) : [])]
    }
    try {
      ordered = sortByDependencies(ordered.map(({ name, after }) => ({ name, after: [...after, ...listEarlier(name)] })))
    } catch (error) {
      if (!(error instanceof HoldfastError)) throw error
    }
  }
  return ordered
}

interface TargetRequest {
  config: Config
  folder: string
  plan: { name: string; point?: object }[]
  /** The answers so far, by source. Receives the new ones. */
  targets: Map<string, string>
  server?: string
}

async function askForTargets({ config, folder, plan, targets, server }: TargetRequest, ask: Ask): Promise<void> {
  const servers = new Map<string, string>()
  let lastServer: string | undefined
  for (const { name, point } of plan) {
    if (!point) continue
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
}

/** Escapes the text in a result of `formatConnection`, such as a password, that `resolveArgumentSecret` would take for a secret reference. */
const escapeReferences = (connection: string): string => connection.replace(/\$\{/g, () => '$\\{')

const PASSWORD_ATTEMPTS = 3

/** Returns the connection string, with the user's password if the server demands one. The restore reports any other failure to connect. */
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

/** Returns true if the password was wrong (SQLSTATE 28P01), or if node-postgres had none for SCRAM. That error has no code. */
const isPasswordError = (error: unknown): boolean =>
  error instanceof HoldfastError && (error.details['sqlstate'] === '28P01' || /client password must be/.test(messageOf(error.cause)))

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
  ]
}
