import fc from 'fast-check'
import { expect, test } from 'vitest'
import { RowDigest } from '../../../../src/postgres/verify/row-digest.ts'

function digestOf(text: Buffer, cuts: readonly number[] = []): string {
  const digest = new RowDigest()
  const view = new DataView(text.buffer, text.byteOffset, text.length)
  const places = [0, ...cuts.map((cut) => cut % (text.length + 1)).sort((a, b) => a - b), text.length]
  for (const [index, from] of places.slice(0, -1).entries()) digest.update(view, from, places[index + 1] as number)
  return `${digest.rows} ${digest.digest()}`
}

const rows = fc.array(
  fc.string({ maxLength: 20 }).map((text) => text.replace(/[\n\0]/g, ' ')),
  { maxLength: 8 },
)
const textOf = (lines: readonly string[]) => Buffer.from(lines.map((line) => `${line}\n`).join(''))

test('the row digest does not depend on row order or chunk boundaries', () => {
  fc.assert(
    fc.property(rows, fc.array(fc.nat()), (lines, cuts) => {
      const whole = digestOf(textOf(lines))
      expect(digestOf(textOf(lines), cuts)).toBe(whole)
      expect(digestOf(textOf(lines.toReversed()))).toBe(whole)
    }),
  )
})

test('the row digest changes if a byte changes or a row is added', () => {
  fc.assert(
    fc.property(rows, fc.nat(), fc.integer({ min: 1, max: 255 }), (lines, place, change) => {
      const text = textOf([...lines, 'the last'])
      const at = place % text.length
      const changed = Buffer.from(text)
      changed[at] = (text[at] as number) ^ change
      if (changed[at] !== 0 && !changed.includes('\\.\n')) expect(digestOf(changed)).not.toBe(digestOf(text))
      expect(digestOf(textOf([...lines, 'one more']))).not.toBe(digestOf(textOf(lines)))
    }),
  )
})

test('the row digest ignores the COPY terminator and the blank lines after it', () => {
  expect(digestOf(Buffer.from('1\tone\n2\ttwo\n\\.\n\n\n'))).toBe(digestOf(Buffer.from('1\tone\n2\ttwo\n')))
  expect(digestOf(Buffer.from('\\.\n\n\n'))).toBe(digestOf(Buffer.alloc(0)))
  expect(digestOf(Buffer.from('\n\n'))).toMatch(/^2 /)
})
