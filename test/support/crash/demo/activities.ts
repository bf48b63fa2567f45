/** Demo activities for testing the crash harness: an idempotent activity and a non-idempotent activity. */
import { appendFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { activityInfo } from '@temporalio/activity'

export interface DemoInput {
  folder: string
}

/** Appends a line on every attempt. Not idempotent. */
export async function append({ folder }: DemoInput): Promise<{ attempt: number }> {
  const { attempt } = activityInfo()
  appendFileSync(join(folder, 'appended'), `${attempt}\n`)
  return { attempt }
}

/** Creates a file unless it exists. Idempotent. */
export async function create({ folder }: DemoInput): Promise<{ attempt: number }> {
  const { attempt } = activityInfo()
  try {
    writeFileSync(join(folder, 'created'), `${attempt}\n`, { flag: 'wx' })
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'EEXIST') throw error
  }
  return { attempt }
}
