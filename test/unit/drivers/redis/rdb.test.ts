import { Readable } from 'node:stream'
import { text } from 'node:stream/consumers'
import { describe, expect, it } from 'vitest'
import { readSyncReply } from '../../../../src/drivers/redis/rdb.ts'

const FILE = 'REDIS0011\r\n$3\r\ndata'
const MARK = '0123456789'.repeat(4)

describe.each([1, 7, 1000])('the reply to SYNC, in chunks of %i bytes', (size) => {
  const read = (reply: string) => {
    const chunks = reply.match(new RegExp(`.{1,${size}}`, 'gs')) ?? []
    return text(readSyncReply(Readable.from(chunks.map((chunk) => Buffer.from(chunk)))))
  }

  it('yields only the file', async () => {
    expect(await read(`\n\n$${FILE.length}\r\n${FILE}*1\r\n$4\r\nPING\r\n`)).toBe(FILE)
    expect(await read(`\n$EOF:${MARK}\r\n${FILE}${MARK}`)).toBe(FILE)
  })

  it('fails if it is incomplete or an error', async () => {
    for (const reply of ['\n', `$99\r\n${FILE}`, `$EOF:${MARK}\r\n${FILE}${MARK.slice(0, -1)}`])
      await expect(read(reply)).rejects.toThrow('closed the connection')
    await expect(read('-NOMASTERLINK no master\r\n')).rejects.toThrow('NOMASTERLINK')
  })
})
