import { HoldfastError } from '../../core/errors.ts'

/**
 * Parses an LSN such as `1/6B374D80` to a byte position.
 * @throws INPUT_INVALID if the text is not an LSN.
 */
export function parseLsn(lsn: string): bigint {
  const [, high, low] = /^([0-9A-Fa-f]{1,8})\/([0-9A-Fa-f]{1,8})$/.exec(lsn) ?? []
  if (high === undefined || low === undefined)
    throw new HoldfastError('INPUT_INVALID', `"${lsn}" is not a WAL position like 1/6B374D80`, { object: lsn })
  return (BigInt(`0x${high}`) << 32n) | BigInt(`0x${low}`)
}

export function formatLsn(position: bigint): string {
  return `${(position >> 32n).toString(16)}/${(position & 0xffffffffn).toString(16)}`.toUpperCase()
}

/** Returns the name of the segment file that contains a position. */
export function segmentName(timeline: number, position: bigint, segmentBytes: number): string {
  const perId = 0x100000000n / BigInt(segmentBytes)
  const number = position / BigInt(segmentBytes)
  const hex = (value: bigint | number) => value.toString(16).toUpperCase().padStart(8, '0')
  return `${hex(timeline)}${hex(number / perId)}${hex(number % perId)}`
}

/** Returns the start of the segment that contains a position. */
export function segmentStart(position: bigint, segmentBytes: number): bigint {
  return position - (position % BigInt(segmentBytes))
}

/** Returns the name of a timeline's history file. */
export function historyFileName(timeline: number): string {
  return `${timeline.toString(16).toUpperCase().padStart(8, '0')}.history`
}

/**
 * Returns the LSN at which a later timeline branched off `timeline`, given the text of the later timeline's history file. Returns undefined
 * if `timeline` is not an ancestor.
 */
export function findBranchLsn(history: string, timeline: number): string | undefined {
  return parseAncestors(history).find((one) => one.timeline === timeline)?.lsn
}

/** Returns the parent timeline and the branch position from the text of a history file, or undefined if the text is empty. */
export function findParentTimeline(history: string): { timeline: number; lsn: string } | undefined {
  return parseAncestors(history).at(-1)
}

function parseAncestors(history: string): { timeline: number; lsn: string }[] {
  return history.split('\n').flatMap((line) => {
    const [, timeline, lsn] = /^\s*(\d+)\s+([0-9A-Fa-f]+\/[0-9A-Fa-f]+)/.exec(line) ?? []
    return timeline && lsn ? [{ timeline: Number(timeline), lsn: lsn.toUpperCase() }] : []
  })
}

/** Returns true if transaction ID `a` was assigned before `b`, allowing for wraparound. */
export function xidPrecedes(a: number, b: number): boolean {
  return ((a - b) | 0) < 0
}
