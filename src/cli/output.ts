/**
 * Writes command output: one JSON document with `--json`, an updating progress line in a terminal, and plain lines in a
 * pipe.
 */
import type { Failure } from '../temporal/runs/convert-failure.ts'

export interface CommandOutput {
  /** True in an interactive terminal, where the progress line can be overwritten. */
  readonly live: boolean
  /**
   * Writes the result to stdout: `value` with `--json`, otherwise `lines`, without the notes that were already
   * printed. Call it once per command.
   */
  result(value: unknown, lines: readonly (string | undefined)[]): void
  /**
   * Shows the current activity. A terminal overwrites the previous progress line; a pipe receives each distinct line
   * once, after a label.
   */
  progress(line: string): void
  /**
   * Prints a line that later progress output does not overwrite, such as a finished step. Duplicate lines are skipped.
   */
  settled(line: string): void
  /** Prints a line to stderr. Prints nothing with `--json`. */
  note(line: string): void
  failure(failure: Failure): void
}

export interface Streams {
  out: Pick<NodeJS.WriteStream, 'write'>
  err: Pick<NodeJS.WriteStream, 'write' | 'isTTY' | 'columns'>
}

const NOTE_LABEL = /^[\s-]*note: /i
/** Returns the text of a note without the label, indentation, case and period, which differ between its formats. */
const normalizeNote = (line: string): string => line.replace(NOTE_LABEL, '').trim().replace(/\.$/, '').toLowerCase()

export function createOutput(
  json: boolean,
  streams: Streams = { out: process.stdout, err: process.stderr },
): CommandOutput {
  const { out, err } = streams
  const live = Boolean(err.isTTY) && !json
  const printed = new Set<string>()
  const printedNotes = new Set<string>()
  let shown = ''
  const clear = () => {
    if (shown) err.write('\r\x1b[K')
    shown = ''
  }
  const line = (text: string) => {
    clear()
    err.write(`${text}\n`)
    for (const each of text.split('\n')) if (NOTE_LABEL.test(each)) printedNotes.add(normalizeNote(each))
  }
  const once = (text: string) => {
    if (json || printed.has(text)) return
    printed.add(text)
    line(text)
  }
  return {
    live,
    result(value, lines) {
      clear()
      const text = lines.filter((each) => each !== undefined && !printedNotes.has(normalizeNote(each))).join('\n')
      if (json) out.write(`${JSON.stringify(value ?? null, null, 2)}\n`)
      else if (text) out.write(`${text}\n`)
    },
    progress(text) {
      if (!live) return once(`Progress: ${text}`)
      if (text === shown) return
      // Truncate to the terminal width, because a wrapped line cannot be overwritten.
      const fitting = text.replaceAll(/\s+/g, ' ').slice(0, Math.max(20, (err.columns || 120) - 1))
      err.write(`\r\x1b[K${fitting}`)
      shown = text
    },
    settled: once,
    note(text) {
      if (!json) line(text)
    },
    failure(failure) {
      clear()
      err.write(
        json
          ? `${JSON.stringify({ error: failure })}\n`
          : `${failure.code}: ${failure.message}\nnext: ${failure.next}\n`,
      )
    },
  }
}
