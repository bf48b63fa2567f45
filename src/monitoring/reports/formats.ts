/** The output formats of reports, for the command line and for downloads. */
import type { Report } from './document.ts'
import { renderHtml } from './render-html.ts'
import { renderMarkdown } from './render-markdown.ts'

/** The file name extension, media type and renderer of each format. */
export const REPORT_FORMATS = {
  html: { extension: '.html', mediaType: 'text/html', render: ({ document }: Report) => renderHtml(document) },
  markdown: {
    extension: '.md',
    mediaType: 'text/markdown',
    render: ({ document }: Report) => renderMarkdown(document),
  },
  json: {
    extension: '.json',
    mediaType: 'application/json',
    render: ({ data }: Report) => `${JSON.stringify(data, null, 2)}\n`,
  },
}
export type ReportFormat = keyof typeof REPORT_FORMATS
