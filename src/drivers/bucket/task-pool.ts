/** Runs tasks with a concurrency limit. The first failure is thrown by the next call to `run` or `end`. */

export interface TaskPool {
  /** Waits for a free slot, and resolves when the task has started. */
  run(work: () => Promise<void>): Promise<void>
  /** Resolves when all tasks have finished. */
  end(): Promise<void>
}

export function createTaskPool(concurrency: number): TaskPool {
  const pending = new Set<Promise<void>>()
  let failure: { error: unknown } | undefined
  const check = () => {
    if (failure) throw failure.error
  }
  return {
    async run(work) {
      while (pending.size >= concurrency) await Promise.race(pending)
      check()
      const task: Promise<void> = work()
        .catch((error: unknown) => {
          failure ??= { error }
        })
        .finally(() => pending.delete(task))
      pending.add(task)
    },
    async end() {
      await Promise.all(pending)
      check()
    },
  }
}
