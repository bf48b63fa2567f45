import fc from 'fast-check'
import { expect, it } from 'vitest'
import { readRowBatches } from '../../../../src/postgres/dump/row-batches.ts'

async function batchesOf(block: AsyncIterable<Buffer>, batchBytes: number): Promise<string[]> {
  return (await Array.fromAsync(readRowBatches(block, batchBytes))).map(String)
}

/** Like a pipe, overwrites each chunk with the next one. */
async function* streamOf(block: string, chunkBytes: number): AsyncGenerator<Buffer> {
  const chunk = Buffer.alloc(chunkBytes)
  for (let at = 0; at < block.length; at += chunkBytes) yield chunk.subarray(0, chunk.write(block.slice(at)))
}

it('puts each row whole into exactly one batch, for any chunk boundaries and row contents', async () => {
  const row = fc.constantFrom('\n', 'a\n', '\\\\.\n', '\\N\n', `${'long'.repeat(30)}\n`)
  const size = fc.integer({ min: 1, max: 80 })
  await fc.assert(
    fc.asyncProperty(fc.array(row), size, size, async (rows, chunkBytes, batchBytes) => {
      const batches = await batchesOf(streamOf(`${rows.join('')}\\.\n\n\n`, chunkBytes), batchBytes)
      expect(batches.flatMap((batch) => batch.match(/.*\n|.+/g) ?? [])).toEqual(rows)
    }),
  )
})

it('throws if the COPY data ends without its terminator', async () => {
  await expect(batchesOf(streamOf('a\n', 8), 8)).rejects.toThrow('ends in the middle of table data')
})

it('throws if the download fails after the terminator, where its digest is checked', async () => {
  async function* damaged() {
    yield Buffer.from('a\n\\.\n\n\n')
    throw new Error('wrong digest')
  }
  await expect(batchesOf(damaged(), 1)).rejects.toThrow('wrong digest')
})
