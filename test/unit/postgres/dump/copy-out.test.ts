/** Tests the parser of a COPY's messages, and the writer behind it, with reads that end at any byte. */
import { EventEmitter } from 'node:events'
import fc from 'fast-check'
import { expect, it } from 'vitest'
import { TableWriter } from '../../../../src/drivers/postgres-logical/pages/table-writer.ts'
import type { Client } from '../../../../src/postgres/connection/client.ts'
import { copyOut, type CopyReceiver } from '../../../../src/postgres/dump/copy-out.ts'
import { ChunkBatcher } from '../../../../src/repository/delta/chunk-cutter.ts'

function encodeMessage(type: string, content: string): Buffer {
  const message = Buffer.from(`${type}size${content}`)
  message.writeInt32BE(message.length - 1, 1)
  return message
}

/** Sends the bytes in reads that share one buffer. Returns the bytes that pg gets. */
function receive(bytes: Buffer, readBytes: number, receiver: CopyReceiver): Buffer {
  const passed: Buffer[] = []
  const socket = Object.assign(new EventEmitter(), { resume() {} }).on('data', (data) => passed.push(data))
  const client = {
    query: (query: { submit(connection: object): void }) => query.submit({ stream: socket, query() {} }),
  }
  void copyOut(client as unknown as Client, '', receiver)

  const shared = Buffer.alloc(readBytes)
  for (let at = 0; at < bytes.length; at += readBytes) {
    const chunk = shared.subarray(0, bytes.copy(shared, 0, at))
    if (!socket.emit('read', chunk)) socket.emit('data', Buffer.from(chunk))
  }
  return Buffer.concat(passed)
}

function openWriter() {
  const written: Buffer[] = []
  const cutter = new ChunkBatcher({ averageChunkBytes: 64 }, ({ bytes }) => written.push(Buffer.from(bytes)))
  const writer = new TableWriter(cutter, { name: 't', pagesPerRange: 8, length: 4 })
  const toReceiver = (add: 'addSelected' | 'addCopied'): CopyReceiver => ({
    add: (...input) => writer[add](...input),
    pause: () => void writer.pause(),
  })
  return { writer, toReceiver, readText: () => Buffer.concat(written).toString() }
}

const encodeSelected = ({ page, text, isNew }: Row) =>
  encodeMessage('d', `\\\\x${page.toString(16).padStart(8, '0')}0001\t${isNew ? 't' : 'f'}\t${text}`)
const encodeCopied = ({ text }: Row) => encodeMessage('d', text)

type Row = { page: number; text: string; isNew: boolean }
const rowLists = fc
  .array(
    fc.record({ page: fc.nat(31), text: fc.constantFrom('\n', 'a\tb\n', `${'c'.repeat(700)}\n`), isNew: fc.boolean() }),
  )
  .map((rows) => rows.sort((a, b) => a.page - b.page))
const readSizes = fc.integer({ min: 1, max: 900 })
const NOTICE = encodeMessage('N', 'a notice between two rows')
const END = Buffer.concat([encodeMessage('c', ''), encodeMessage('C', 'COPY 0'), encodeMessage('Z', 'T')])

it('writes the text and the page index of selected rows, and passes all other messages to pg', () => {
  fc.assert(
    fc.property(rowLists, readSizes, (rows, readBytes) => {
      const { writer, toReceiver, readText } = openWriter()
      const input = Buffer.concat([...rows.map(encodeSelected).toSpliced(1, 0, NOTICE), END])
      expect(receive(input, readBytes, toReceiver('addSelected'))).toEqual(Buffer.concat([NOTICE, END]))

      const { selected } = writer.end()
      expect(readText()).toBe(`${rows.map(({ text }) => text).join('')}\\.\n\n\n`)
      for (let range = 0; range < 4; range++) {
        const own = rows.filter(({ page }) => page >> 3 === range)
        expect([...(selected?.ranges.subarray(4 * range, 4 * range + 2) ?? []), selected?.hasNewRows[range]]).toEqual([
          own.length,
          own.map(({ text }) => text).join('').length,
          Number(own.some(({ isNew }) => isNew)),
        ])
      }
    }),
  )
})

it('completes a table from a COPY, wherever the selected rows have stopped', () => {
  fc.assert(
    fc.property(rowLists, readSizes, fc.nat(3000), (rows, readBytes, stop) => {
      const { writer, toReceiver, readText } = openWriter()
      receive(Buffer.concat(rows.map(encodeSelected)).subarray(0, stop), readBytes, toReceiver('addSelected'))
      receive(Buffer.concat(rows.map(encodeCopied)), readBytes, toReceiver('addCopied'))
      expect(writer.end(rows.length)).toMatchObject({ rows: rows.length, selected: undefined })
      expect(readText()).toBe(`${rows.map(({ text }) => text).join('')}\\.\n\n\n`)
    }),
  )
})

it.each([
  ['other rows', 'b\nc\n'],
  ['fewer rows', ''],
])('refuses a COPY that has %s than were selected', (_, text) => {
  const { writer, toReceiver } = openWriter()
  receive(encodeSelected({ page: 0, text: 'a\n', isNew: false }), 99, toReceiver('addSelected'))
  const copy = Buffer.from(text)
  expect(() => {
    writer.addCopied(copy, new DataView(copy.buffer, copy.byteOffset, copy.length), 0, copy.length)
    writer.end(text.length / 2)
  }).toThrow('a COPY of t has other rows than were written')
})

it('gives rows that are not in physical order no page index', () => {
  const { writer, toReceiver, readText } = openWriter()
  const rows = [20, 3].map((page) => ({ page, text: `${page}\n`, isNew: false }))
  receive(Buffer.concat(rows.map(encodeSelected)), 99, toReceiver('addSelected'))
  expect([writer.end().selected, readText()]).toEqual([undefined, '20\n3\n\\.\n\n\n'])
})
