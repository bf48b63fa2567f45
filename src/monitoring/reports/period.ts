/** Parses the period of a report. */
import { z } from 'zod'
import { errors } from '../../core/errors.ts'
import { parseTime } from '../../core/time/parse-time.ts'

/** A time range in epoch milliseconds, including `since` and excluding `until`. */
export interface Period {
  since: number
  until: number
}

const DAY_MS = 86_400_000
const NEXT = 'holdfast report --since 2026-01-01 --until 2026-12-31'

/**
 * Parses the two ends of a period, each a date in UTC or a time with its zone. A date in `until` includes
 * that whole day. The period ends at `now` (epoch milliseconds) at the latest.
 *
 * @throws INPUT_INVALID if an end is malformed, or the period is empty.
 */
export function parsePeriod({ since = '', until }: { since?: string; until?: string }, now = Date.now()): Period {
  const period = {
    since: parseEnd('--since', since, 0),
    until: Math.min(now, until === undefined ? now : parseEnd('--until', until, DAY_MS)),
  }
  if (period.since < period.until) return period
  const reason = period.since >= now ? 'is in the future' : 'is not before --until'
  throw errors.inputInvalid(`Cannot report on the period: --since ${since} ${reason}`, {
    object: '--since',
    next: NEXT,
  })
}

function parseEnd(option: string, text: string, dateOffsetMs: number): number {
  if (z.iso.date().safeParse(text).success) return Date.parse(text) + dateOffsetMs
  const { time, problem } = parseTime(text)
  if (time) return Date.parse(time)
  const message = `Cannot report on the period: ${option} needs a date like 2026-01-01, or a time: ${problem}`
  throw errors.inputInvalid(message, { object: option, next: NEXT })
}
