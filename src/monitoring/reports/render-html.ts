/** Renders a report as HTML. The `html` tag escapes `${…}` and inserts `!${…}` as raw HTML. */
import { readFileSync } from 'node:fs'
import { html } from 'ghtml'
import { listVisibleSections, type ReportBlock, type ReportDocument, type RichText, type TextSpan } from './document.ts'

/** Returns the styles of {@link renderArticle}. They apply only within the article. */
export const readReportStyles = (): string => readFileSync(new URL('./report.css', import.meta.url), 'utf8')

/** Renders a complete HTML file, which has no script and loads no other resource. */
export const renderHtml = (document: ReportDocument): string => html`<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width,initial-scale=1">
<meta name="color-scheme" content="light dark"><meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<title>${document.title}</title><style>!${readReportStyles()}</style></head>
<body><main>!${renderArticle(document)}</main></body></html>
`

/** Renders a report as an `<article>` element, for use within a page. */
export function renderArticle(document: ReportDocument): string {
  const { title, subtitle, summary } = document
  const sections = listVisibleSections(document).map(
    ({ heading, blocks }) => html`<section><h2>${heading}</h2>!${blocks.map(renderBlock)}</section>`,
  )
  return html`<article class="report"><h1>${title}</h1><p class="report-subtitle">${subtitle}</p>
<p class="report-summary report-${summary.tone}"><strong>${summary.headline}</strong> !${renderText(summary.text)}</p>!${sections}</article>`
}

function renderBlock(block: ReportBlock): string {
  if ('paragraph' in block) return html`<p>!${renderText(block.paragraph)}</p>`
  if ('subheading' in block) return html`<h3>${block.subheading}</h3>`
  if ('facts' in block)
    return html`<dl>!${block.facts.map(([label, value]) => html`<dt>${label}</dt><dd>!${renderText(value)}</dd>`)}</dl>`
  if ('list' in block) {
    const items = block.list.map((item) => html`<li>!${renderText(item)}</li>`)
    return block.isNumbered ? html`<ol>!${items}</ol>` : html`<ul>!${items}</ul>`
  }
  const { columns, rows } = block
  const renderCell = (cell: RichText, at: number) => html`<td data-label="${columns[at]}">!${renderText(cell)}</td>`
  const head = columns.map((column) => html`<th scope="col">${column}</th>`)
  return html`<table><thead><tr>!${head}</tr></thead><tbody>!${rows.map((cells) => html`<tr>!${cells.map(renderCell)}</tr>`)}</tbody></table>`
}

const renderText = (text: RichText): string => [text].flat().map(renderSpan).join('')

function renderSpan(span: TextSpan): string {
  if (typeof span === 'string') return html`${span}`
  if ('code' in span) return html`<code>${span.code}</code>`
  if ('strong' in span) return html`<strong>${span.strong}</strong>`
  return html`<strong class="report-status report-${span.tone}">${span.status}</strong>`
}
