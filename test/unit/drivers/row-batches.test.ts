import { Readable } from 'node:stream'
import fc from 'fast-check'
import { expect, it } from 'vitest'
import { readRowBatches } from '../../../src/drivers/postgres-logical/load/large-tables.ts'

const HEAD = 'SET row_security = off;\nCOPY public.t (a) FROM stdin;\n'

async function batchesOf(script: string, chunkBytes: number, batchBytes: number): Promise<string[]> {
  const chunks = (script.match(new RegExp(`.{1,${chunkBytes}}`, 'gs')) ?? []).map((text) => Buffer.from(text))
  const batches: string[] = []
  for await (const batch of readRowBatches(Readable.from(chunks), batchBytes)) batches.push(batch.toString())
  return batches
}

it('puts each row whole into exactly one batch, for any chunk boundaries and row contents', async () => {
  const row = fc.constantFrom('\n', 'a\n', '\\\\.\n', '\\N\n', 'x FROM stdin;\n', `${'long'.repeat(30)}\n`)
  const size = fc.integer({ min: 1, max: 80 })
  await fc.assert(
    fc.asyncProperty(fc.array(row), size, size, async (rows, chunkBytes, batchBytes) => {
      const batches = await batchesOf(`${HEAD}${rows.join('')}\\.\n\n-- done\n`, chunkBytes, batchBytes)
      expect(batches.flatMap((batch) => batch.match(/.*\n|.+/g) ?? [])).toEqual(rows)
    }),
  )
})

it('throws if the COPY data ends without its terminator', async () => {
  await expect(batchesOf(`${HEAD}a\n`, 8, 8)).rejects.toThrow('ended in the middle of table data')
})
