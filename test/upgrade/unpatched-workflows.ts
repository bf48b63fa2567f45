/** Holdfast's workflows, with a new first step of `restore` that was added without a patch. */
import { sleep } from '@temporalio/workflow'
import { restore as original } from '../../workflows/index.ts'

export * from '../../workflows/index.ts'

export async function restore(...args: Parameters<typeof original>) {
  await sleep(1)
  return original(...args)
}
