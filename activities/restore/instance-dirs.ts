/** Names, creates and removes the directories of restored instances on a worker. */
import { readdir } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { errors } from '../../src/core/errors.ts'
import type { Source } from '../../src/drivers/source.ts'
import { ifMissing } from '../../src/util/filesystem/missing-files.ts'
import type { AttemptContext } from '../runtime/heartbeat-context.ts'
import { type Services, getSourceConfig } from '../runtime/services.ts'

/** Matches the name of a restored instance, which is also the name of its directory. */
export const INSTANCE_NAME = /^(pitr|rehearsal|restore|verify)-[0-9a-zA-Z-]+$/

/**
 * Returns the directory of an instance below the source's scratch directory.
 *
 * @throws INPUT_INVALID if the name is not an instance name. This also prevents path traversal.
 */
export function instanceDir(services: Services, source: string, instance: string): string {
  if (!INSTANCE_NAME.test(instance)) {
    throw errors.inputInvalid(`"${instance}" is not the name of a restored instance`, {
      object: instance,
      next: 'use the name that the recovery printed, like pitr-20260115T120000000Z',
    })
  }
  return join(services.scratchRoot(getSourceConfig(services.config, source)), instance)
}

/**
 * Calls `restore` with an instance name and directory that are unique to this activity attempt, so that a timed-out
 * attempt that is still running cannot delete the instance of its retry.
 *
 * First removes the instances of earlier attempts. Also removes the new instance if this attempt fails or is superseded
 * by a retry.
 */
export async function withAttemptInstance<T>(
  context: AttemptContext,
  driver: Pick<Source, 'destroy'>,
  { dir, instance }: { dir: string; instance: string },
  restore: (own: { dir: string; instance: string }) => Promise<T>,
): Promise<T> {
  const attemptSuffix = (attempt: number) => (attempt > 1 ? `-${attempt}` : '')
  for (let earlier = 1; earlier < context.attempt; earlier += 1)
    await driver.destroy({ dir: `${dir}${attemptSuffix(earlier)}` })
  const own = {
    dir: `${dir}${attemptSuffix(context.attempt)}`,
    instance: `${instance}${attemptSuffix(context.attempt)}`,
  }
  try {
    const result = await restore(own)
    await context.requireCurrent()
    return result
  } catch (error) {
    await driver.destroy({ dir: own.dir })
    throw error
  }
}

/**
 * Lists the existing directories of a restored instance. Each attempt of the restore activity has its own directory.
 */
export async function listInstanceDirs(dir: string): Promise<string[]> {
  const name = basename(dir)
  const entries = await readdir(dirname(dir)).catch(ifMissing([]))
  const isRetryDir = (entry: string) => entry.startsWith(`${name}-`) && /^\d+$/.test(entry.slice(name.length + 1))
  return entries.filter((entry) => entry === name || isRetryDir(entry)).map((entry) => join(dirname(dir), entry))
}
