import { expect, it } from 'vitest'
import { encodeRowKeys, selectRowKeys } from '../../../src/warm-standby/row-keys.ts'

const TEXT = Buffer.from('a\tb\tc\nd\t\tff\n\\.\n\n\n')

it.each([
  ['one column', [0], 0, 12, 'a\nd\n', 12],
  ['several columns', [0, 2], 6, 12, 'd\tff\n', 6],
  ['an empty key, without the end-of-data marker', [1], 0, 17, 'b\n\n', 17],
  ['nothing if the range begins inside a row', [0], 1, 12, '', 0],
  ['only whole rows', [0], 0, 11, 'a\n', 6],
])('selects %s', (_, positions, from, to, keys, bytes) => {
  expect(selectRowKeys(encodeRowKeys(TEXT, positions), from, to)).toEqual({ keys: Buffer.from(keys), bytes })
})
