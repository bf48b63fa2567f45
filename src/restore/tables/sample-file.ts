/** Stores the sample rows and the conflicts of a repair next to its instance, because rows must not pass through Temporal. */
import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { z } from 'zod'
import { readJson } from '../../util/filesystem/durable-files.ts'
import type { SampleRows } from '../../contract/table-preview.ts'

const FILE_NAME = 'holdfast-samples.json'

/** Writes the samples into a folder of an instance. Only the worker's user can read them. */
export async function writeSamples(dir: string, samples: readonly SampleRows[]): Promise<void> {
  await mkdir(dir, { recursive: true, mode: 0o700 })
  await writeFile(join(dir, FILE_NAME), JSON.stringify(samples), { mode: 0o600 })
}

/**
 * Reads the samples of a run's result. Returns undefined if it has none, if the instance is gone, or if this process
 * cannot read the disk of its worker.
 */
export async function readSamples(result: unknown): Promise<SampleRows[] | undefined> {
  const { samplesDir } = (result ?? {}) as { samplesDir?: string }
  if (samplesDir === undefined) return undefined
  const texts = z.array(z.string())
  const kind = z.enum(['removed', 'conflicts']).optional()
  const schema = z.array(
    z.object({ table: z.string(), columns: texts, rows: z.array(texts), kind, file: z.string().optional() }),
  )
  return schema.safeParse(await readJson(join(samplesDir, FILE_NAME)).catch(() => undefined)).data
}
