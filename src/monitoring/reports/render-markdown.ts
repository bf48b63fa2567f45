/**
 * Renders a report as GitHub Flavored Markdown, which is also readable in a terminal.
 *
 * @see https://github.github.com/gfm/
 */
import { escapeMarkdown, renderCodeSpan } from '../../core/markdown.ts'
import { listVisibleSections, type ReportBlock, type ReportDocument, type RichText, type TextSpan } from './document.ts'

/** Cells are padded to at most this width, so that one long cell does not widen every row. */
const MAX_PADDED_WIDTH = 48

/** Renders a report. Text from the report cannot add links, HTML, blocks or terminal control sequences. */
export function renderMarkdown(document: ReportDocument): string {
  const { title, subtitle, summary } = document
  const head = [
    `# ${escapeMarkdown(title)}`,
    renderLine(subtitle),
    `> **${escapeMarkdown(summary.headline)}** ${renderText(summary.text)}`,
  ]
  const sections = listVisibleSections(document).flatMap(({ heading, blocks }) => [
    `## ${escapeMarkdown(heading)}`,
    ...blocks.map(renderBlock),
  ])
  return `${[...head, ...sections].join('\n\n')}\n`
}

function renderBlock(block: ReportBlock): string {
  if ('paragraph' in block) return renderLine(block.paragraph)
  if ('subheading' in block) return `### ${escapeMarkdown(block.subheading)}`
  if ('facts' in block)
    return block.facts.map(([label, value]) => `- **${escapeMarkdown(label)}:** ${renderText(value)}`).join('\n')
  if ('list' in block)
    return block.list.map((item, at) => `${block.isNumbered ? `${at + 1}.` : '-'} ${renderLine(item)}`).join('\n')
  return renderTable(block.columns, block.rows)
}

function renderTable(columns: string[], rows: RichText[][]): string {
  // A pipe ends a cell even within a code span.
  const renderCells = (cells: RichText[]) => cells.map((cell) => renderText(cell).replaceAll('|', '\\|'))
  const head = renderCells(columns)
  const body = rows.map(renderCells)
  const widths = head.map((title, at) =>
    body.reduce((width, cells) => Math.max(width, cells[at]?.length ?? 0), Math.max(3, title.length)),
  )
  const padded = widths.map((width) => Math.min(width, MAX_PADDED_WIDTH))
  const renderRow = (cells: string[]) => `| ${cells.map((cell, at) => cell.padEnd(padded[at] ?? 0)).join(' | ')} |`
  return [head, padded.map((width) => '-'.repeat(width)), ...body].map(renderRow).join('\n')
}

/** Renders text at the start of a line, where more characters have a meaning. */
const renderLine = (text: RichText): string =>
  renderText(text)
    .trimStart()
    .replace(/^[#>+=-]/, '\\$&')
    .replace(/^(\d+)([.)])(?= |$)/, '$1\\$2')

const renderText = (text: RichText): string => [text].flat().map(renderSpan).join('')

function renderSpan(span: TextSpan): string {
  if (typeof span === 'string') return escapeMarkdown(span)
  if ('code' in span) return renderCodeSpan(span.code)
  if ('strong' in span) return `**${escapeMarkdown(span.strong)}**`
  return span.tone === 'bad' || span.tone === 'warn'
    ? `**${escapeMarkdown(span.status)}**`
    : escapeMarkdown(span.status)
}
