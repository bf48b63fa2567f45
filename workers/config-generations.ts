/** Lets a worker change its configuration without interrupting the runs in progress. */

/**
 * How long a run keeps its configuration after an activity. A run that waits longer, as for an approval, gets the
 * current one.
 */
const IDLE_MS = 30_000

/** Identifies a workflow run. The workflow ID of a child run is `<parent ID>/<name>`. */
export interface RunIdentity {
  workflowId: string
  runId: string
}

interface Lease<T> extends RunIdentity {
  generation: T
  scope: object
  activeCount: number
  expiry?: NodeJS.Timeout
}

/**
 * Tracks generations: the objects that were built from one version of the configuration. A run and its children use the
 * same generation for consecutive activities, so that a backup is not written to one repository and published in
 * another. A replaced generation is closed when no run uses it any more.
 */
export class ConfigGenerations<T extends { close(): Promise<void> }> {
  #current: T
  readonly #open = new Set<T>()
  readonly #leases = new Set<Lease<T>>()

  constructor(first: T) {
    this.#current = first
    this.#open.add(first)
  }

  get current(): T {
    return this.#current
  }

  /** Makes `next` the generation of all runs that start from now on. */
  replace(next: T): void {
    this.#current = next
    this.#open.add(next)
    this.#closeUnused()
  }

  /** Returns the generation that a run uses. */
  get(run: RunIdentity): T {
    return this.#findLease(run)?.generation ?? this.#current
  }

  /**
   * Executes one activity of a run. The run keeps its generation until `IDLE_MS` after the activity. For that long, its
   * activities also get the same `scope`, which starts as an empty object.
   *
   * @param options - With `releasesOnFailure`, the attempt after a failure gets the current generation.
   */
  async hold<R>(
    run: RunIdentity,
    activity: (scope: object) => Promise<R>,
    { releasesOnFailure = false } = {},
  ): Promise<R> {
    const lease = this.#findLease(run) ?? { ...run, generation: this.#current, scope: {}, activeCount: 0 }
    this.#leases.add(lease)
    clearTimeout(lease.expiry)
    lease.activeCount++
    try {
      return await activity(lease.scope)
    } catch (error) {
      if (releasesOnFailure && lease.activeCount === 1) this.#release(lease)
      throw error
    } finally {
      if (--lease.activeCount === 0) lease.expiry = setTimeout(() => this.#release(lease), IDLE_MS).unref()
    }
  }

  /** Gives a run the current generation, if it has a replaced one that is unusable and runs no activity. */
  async renewIf(run: RunIdentity, isUnusable: (generation: T) => Promise<boolean>): Promise<void> {
    const lease = this.#findLease(run)
    if (!lease || lease.generation === this.#current) return
    if ((await isUnusable(lease.generation)) && lease.activeCount === 0) this.#release(lease)
  }

  /** Closes all generations. */
  async close(): Promise<void> {
    const open = [...this.#open]
    this.#open.clear()
    for (const generation of open) await generation.close()
  }

  #findLease({ workflowId, runId }: RunIdentity): Lease<T> | undefined {
    // Retention plans its own deletions, which must follow the current rules and not those from the start of a long
    // backup.
    const inherits = !workflowId.endsWith('/retention')
    // A workflow ID can be reused, so a child belongs to the newest run with the parent's ID.
    return [...this.#leases].findLast(
      (lease) => lease.runId === runId || (inherits && workflowId.startsWith(`${lease.workflowId}/`)),
    )
  }

  #release(lease: Lease<T>): void {
    this.#leases.delete(lease)
    this.#closeUnused()
  }

  #closeUnused(): void {
    const used = new Set([this.#current, ...[...this.#leases].map(({ generation }) => generation)])
    for (const generation of this.#open) {
      if (used.has(generation)) continue
      this.#open.delete(generation)
      // Closing only releases connections, and no run is left that a failure could be reported to.
      generation.close().catch(() => {})
    }
  }
}
