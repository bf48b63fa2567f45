/** Runs concurrent tasks that succeed or fail as a group. */

type Results<T extends readonly (() => Promise<unknown>)[]> = { [K in keyof T]: T[K] extends () => Promise<infer R> ? R : never }

/** Runs all tasks concurrently. On the first failure it calls `stop`, waits for the other tasks, and then throws that error. */
export async function runAllOrStop<const T extends readonly (() => Promise<unknown>)[]>(
  tasks: T,
  stop: () => Promise<void>,
): Promise<Results<T>> {
  let failure: { error: unknown } | undefined
  const settled = await Promise.all(
    tasks.map(async (task) => {
      try {
        return await task()
      } catch (error) {
        if (!failure) {
          failure = { error }
          await stop()
        }
        return undefined
      }
    }),
  )
  if (failure) throw failure.error
  return settled as Results<T>
}
