/** The format-independent content of a report. All strings are plain text, which each renderer escapes. */

/** The rating of a result. Colour is never its only indication: the text must state the result, too. */
export type ReportTone = 'good' | 'warn' | 'bad' | 'neutral'

/** Plain text, a command or identifier, emphasized text, or a short rating such as `Met`. */
export type TextSpan = string | { code: string } | { strong: string } | { status: string; tone: ReportTone }

/** A span, or several spans that are concatenated without a separator. */
export type RichText = TextSpan | TextSpan[]

export type ReportBlock =
  | { paragraph: RichText }
  | { list: RichText[]; isNumbered?: boolean }
  /** Pairs of a label and its value. */
  | { facts: [label: string, value: RichText][] }
  /** A table. On a phone, the first cell is the title of its row. */
  | { columns: string[]; rows: RichText[][] }
  | { subheading: string }

export interface ReportSection {
  heading: string
  /** Empty lists, facts and tables are omitted, and so is a section without any other block. */
  blocks: (ReportBlock | undefined)[]
}

export interface ReportDocument {
  title: string
  /** A line below the title, such as the date or the period. */
  subtitle: string
  /** The overall result, shown first: a few words, and a sentence that explains them. */
  summary: { tone: ReportTone; headline: string; text: RichText }
  sections: ReportSection[]
}

/** A report as structured data for JSON, and as a document for people. */
export interface Report {
  data: object
  document: ReportDocument
}

/** Returns the sections that have content, without their empty blocks. */
export const listVisibleSections = ({ sections }: ReportDocument): { heading: string; blocks: ReportBlock[] }[] =>
  sections
    .map(({ heading, blocks }) => ({ heading, blocks: blocks.filter(hasContent) }))
    .filter(({ blocks }) => blocks.length > 0)

function hasContent(block: ReportBlock | undefined): block is ReportBlock {
  if (!block) return false
  if ('list' in block) return block.list.length > 0
  if ('facts' in block) return block.facts.length > 0
  return !('rows' in block) || block.rows.length > 0
}

/**
 * Formats an ISO 8601 time like `2026-12-27 01:07:52 UTC`. Reports use UTC, so that they do not depend on the machine
 * that made them.
 */
export const formatUtcTime = (at: string | number): string =>
  `${new Date(at).toISOString().slice(0, 19).replace('T', ' ')} UTC`
