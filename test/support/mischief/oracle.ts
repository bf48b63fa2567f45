/**
 * The model of `npm run mischief`: its own copy of every state that each source had, and the checks of Holdfast's
 * claims against them.
 */
import { existsSync } from 'node:fs'
import { readdir, readFile, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { deflateSync, inflateSync } from 'node:zlib'
import type { RestoreReport } from '../../../src/contract/results.ts'
import type { PointSummary } from '../../../src/core/records/schemas.ts'
import { withClient, withDatabase } from '../../../src/postgres/connection/client.ts'
import type { Overview } from '../../../src/monitoring/status/health.ts'
import { CLUSTER, type CommandResult, type Installation, SOURCES, type SourceName } from './installation.ts'

/**
 * The contents of a source as compressed text, and the period in epoch milliseconds in which the source may have had
 * them.
 */
interface State {
  contents: Buffer
  from: number
  until: number
}

/** A stored object that was damaged or deleted. */
export interface Damage {
  source: SourceName
  repository: string
  /** The path below the repository's folder. */
  key: string
  original: Buffer
  /** True until Holdfast names the object. Before it reads the object, it cannot know. */
  isHidden: boolean
  /** The number of steps for which the checks leave the damage alone, so that other steps meet it first. */
  patience: number
}

/** The health states that promise a recovery. */
const RECOVERABLE = ['recoverable', 'degraded', 'missed']

/** Errors name an object by its key, or by its part and its recovery point. */
function mentionsObject(text: string, key: string): boolean {
  const [, id, name] = /([^/]+)\/data\/(.*?)(\.delta)?(\.zst)?\.age$/.exec(key) ?? []
  return text.includes(key) || (id !== undefined && text.includes(id) && text.includes(`object ${name}`))
}

async function readFolder(root: string): Promise<Buffer> {
  const parts: Buffer[] = []
  for (const name of (await readdir(root, { recursive: true })).filter((path) => !path.endsWith('.tmp')).sort()) {
    const stats = await stat(join(root, name))
    parts.push(
      Buffer.from(`\n${name} ${stats.mode.toString(8)}\n`),
      ...(stats.isFile() ? [await readFile(join(root, name))] : []),
    )
  }
  return Buffer.concat(parts)
}

const readDatabase = (connection: string): Promise<Buffer> =>
  withClient(connection, {}, async (client) => {
    const tables = ['items', 'tags'].map(
      (table) => `(select string_agg(to_json(t)::text, E'\\n' order by id) from public.${table} t)`,
    )
    return Buffer.from((await client.query(`select concat_ws(E'\\n', ${tables.join()}) as text`)).rows[0].text)
  })

export class Oracle {
  readonly damages: Damage[] = []
  /** Files that other programs have put into a repository, and that must stay. */
  readonly foreignFiles = new Set<string>()
  /** Times between two steps, each with the state that the database had then. */
  readonly moments: { time: string; states: State[] }[] = []
  /** The number of restores that were compared with the model. */
  comparisons = 0
  /** The most parents that a recovery point had whose restore was compared. */
  longestChain = 0
  readonly #states: Record<SourceName, State[]> = { shop: [], site: [] }
  /** The claims that were checked since the stored objects of the source last changed. */
  readonly #checked: Record<SourceName, Set<string>> = { shop: new Set(), site: new Set() }
  readonly #points = new Map<string, PointSummary>()
  readonly #bugs: string[] = []
  installation!: Installation

  /** Notes the errors that blame a bug, and the damaged objects that Holdfast has found. */
  observe = (args: string[], { text }: CommandResult): void => {
    if (/looks like a bug|"UNEXPECTED"/.test(text))
      this.#bugs.push(`holdfast ${args.join(' ')}: ${text.slice(0, 2000)}`)
    for (const damage of this.damages.filter(({ isHidden, key }) => isHidden && mentionsObject(text, key))) {
      damage.isHidden = false
      this.recheck(damage.source)
    }
  }

  /** Makes the next check test all claims about the source again. */
  recheck = (source: SourceName): void => this.#checked[source].clear()

  async #read(source: SourceName, location?: string): Promise<Buffer> {
    const { root, cluster } = this.installation
    const text = await (source === 'site'
      ? readFolder(location ?? root)
      : readDatabase(location ?? cluster.connection('shop')))
    return deflateSync(text, { level: 1 })
  }

  /**
   * Runs `change`, and records the state of the source after it. The change must be atomic, or no backup may run
   * meanwhile.
   */
  async record<T>(source: SourceName, change: () => Promise<T>): Promise<T> {
    const from = Date.now()
    const result = await change()
    const last = this.#states[source].at(-1)
    if (last) last.until = Date.now()
    this.#states[source].push({ contents: await this.#read(source), from, until: Number.POSITIVE_INFINITY })
    return result
  }

  async listPoints(source: SourceName): Promise<PointSummary[]> {
    const { points = [] } = (await this.installation.command<{ points: PointSummary[] }>('point', 'list', source)).value
    for (const point of points) this.#points.set(`${source}/${point.id}`, point)
    return points
  }

  /** Returns the states that the source had while the recovery point was taken. */
  #findStates(source: SourceName, id: string): State[] {
    const point = this.#points.get(`${source}/${id}`)
    if (!point) throw new Error(`${source}/${id} was restored, but never listed`)
    this.longestChain = Math.max(this.longestChain, point.parents.length)
    const [start, end] = [Date.parse(point.dataTime ?? point.createdAt), Date.parse(point.completedAt) + 1000]
    return this.#states[source].filter(({ from, until }) => until >= start && from <= end)
  }

  #compare(what: string, actual: Buffer, expected: State[]): void {
    this.comparisons += 1
    if (expected.some(({ contents }) => contents.equals(actual))) return
    const [found = [], wanted = []] = [actual, expected.at(-1)?.contents].map(
      (text) => text && inflateSync(text).toString().split('\n'),
    )
    const line = found.findIndex((text, index) => text !== wanted[index])
    throw new Error(
      `${what} has a wrong state. Line ${line + 1} is\n  ${found[line]?.slice(0, 200)}\nand not\n  ${wanted[line]?.slice(0, 200)}`,
    )
  }

  /** Restores to a new instance. If that succeeds, the instance must have the state of its recovery point. */
  async restore(source: SourceName, ...args: string[]): Promise<CommandResult<RestoreReport>> {
    const { command } = this.installation
    const result = await command<RestoreReport>('restore', source, ...args)
    if (!result.isDone) return result
    const { id, connection, instance } = result.value
    this.#compare(`The restore of ${source}/${id}`, await this.#read(source, connection), this.#findStates(source, id))
    await command('instance', 'discard', source, instance)
    return result
  }

  /**
   * Restores in place. The source must then have the state of the recovery point. After a failure, it may also be
   * unchanged.
   */
  async restoreInPlace(source: SourceName, id: string): Promise<void> {
    const { command, awaitIdle } = this.installation
    const restore = (confirm: string) => command('restore', source, id, '--in-place', '--confirm', confirm)
    const { error } = await restore('unknown')
    if (error?.code !== 'CONFIRM_MISMATCH') return
    const before = this.#states[source].slice(-1)
    const { isDone } = await this.record(source, () => restore(error.object).finally(awaitIdle))
    const what = `After a ${isDone ? 'successful' : 'failed'} restore in place of ${id}, ${source}`
    this.#compare(what, await this.#read(source), [...(isDone ? [] : before), ...this.#findStates(source, id)])
  }

  markMoment = (): void =>
    void this.moments.push({ time: new Date().toISOString(), states: this.#states.shop.slice(-1) })

  /** Recovers the server from its WAL. A failure is accepted only for a time after the reported window. */
  async recover({ time, states }: Oracle['moments'][number]): Promise<void> {
    const { command, awaitIdle } = this.installation
    const end = (await awaitIdle()).sources.find(({ source }) => source === CLUSTER)?.window?.windows.at(-1)?.to.time
    const { isDone, value, text } = await command<RestoreReport>('restore', CLUSTER, '--time', time)
    if (!isDone && end !== undefined && Date.parse(end) < Date.parse(time)) return
    if (!isDone) throw new Error(`The window ends at ${end}, but the recovery to ${time} fails: ${text}`)
    this.#compare(
      `The recovery to ${time}`,
      await this.#read('shop', withDatabase(value.connection ?? '', 'shop')),
      states,
    )
    await command('instance', 'discard', CLUSTER, value.instance)
  }

  /** Updates the warm standby. If that succeeds, the standby must have the state of the recovery point that it names. */
  async updateStandby(): Promise<void> {
    const { command, standby } = this.installation
    const { isDone, value } = await command<{ recoveryPoint: string }>('warm-standby', 'update', 'shop')
    if (!isDone) return
    const contents = await this.#read('shop', standby.connection('holdfast_standby_shop'))
    this.#compare(`The warm standby at ${value.recoveryPoint}`, contents, this.#findStates('shop', value.recoveryPoint))
  }

  /** Checks the invariants. Throws an error that describes the first violation. */
  async check(): Promise<void> {
    for (const source of SOURCES) {
      const waiting = this.damages.filter(
        (damage) => damage.source === source && damage.isHidden && damage.patience-- > 0,
      )
      if (waiting.length > 0) await this.listPoints(source)
      else while (!(await this.#checkClaims(source, await this.installation.awaitIdle())));
    }
    for (const file of this.foreignFiles) if (!existsSync(file)) throw new Error(`The foreign file ${file} was deleted`)
    if (this.#bugs.length > 0) throw new Error(`An error blames a bug: ${this.#bugs[0]}`)
  }

  /**
   * Restores what Holdfast calls recoverable. Returns false if that revealed damage, so that Holdfast may withdraw its
   * claims.
   */
  async #checkClaims(source: SourceName, { sources }: Overview): Promise<boolean> {
    const points = await this.listPoints(source)
    const { health = '', verified } = sources.find((status) => status.source === source) ?? {}
    const claims = points
      .filter((point) => point.verified)
      .map(({ id }) => ({ name: `${id} is verified`, args: [id], since: id }))
    if (RECOVERABLE.includes(health))
      claims.unshift({ name: `it is recoverable with ${points.at(-1)?.id}`, args: [], since: verified?.id ?? '' })
    const countHidden = () => this.damages.filter(({ isHidden }) => isHidden).length
    const getTime = (id: string) => this.#points.get(`${source}/${id}`)?.createdAt ?? ''
    for (const { name, args, since } of claims) {
      if (this.#checked[source].has(name)) continue
      const hidden = countHidden()
      const { isDone, value, text } = await this.restore(source, ...args)
      if (countHidden() < hidden) return false
      if (!isDone) throw new Error(`Holdfast says of ${source} that ${name}, but the restore fails: ${text}`)
      if (getTime(value.id) < getTime(since))
        throw new Error(`Holdfast promised ${source}/${since}, but restored the older ${value.id}`)
      this.#checked[source].add(name).add(`${value.id} is verified`)
    }
    return true
  }
}
