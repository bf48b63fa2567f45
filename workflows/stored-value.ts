/** The internal workflow that keeps one value in Temporal. See src/temporal/stored-values.ts. */
import { condition } from '@temporalio/workflow'

/** Never ends, so that Temporal's retention does not delete its input. Clients read that input from the history. */
export async function storedValue(): Promise<void> {
  await condition(() => false)
}
