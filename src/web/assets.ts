/** Serves the style sheet, scripts and icon of the web UI. */
import { readFileSync } from 'node:fs'
import type { FastifyInstance } from 'fastify'
import { readReportStyles } from '../monitoring/reports/render-html.ts'

const readAsset = (name: string): string => readFileSync(new URL(`./assets/${name}`, import.meta.url), 'utf8')
const readUplot = (name: string): string => readFileSync(new URL(import.meta.resolve(`uplot/dist/${name}`)), 'utf8')

/** Returns all styles of the web UI as one style sheet. */
export const readStyleSheet = (): string =>
  readUplot('uPlot.min.css') +
  ['layout.css', 'components.css', 'views.css'].map(readAsset).join('') +
  readReportStyles()

/** Registers a route for each asset. Assets need no authentication, because the sign-in page uses them. */
export function addAssets(server: FastifyInstance): void {
  const serve = (path: string, type: string, text: string) =>
    server.get(path, { config: { effect: 'public' } }, (_, reply) => reply.type(type).send(text))
  serve('/style.css', 'text/css', readStyleSheet())
  serve('/live.js', 'text/javascript', readAsset('live.js'))
  serve('/back.js', 'text/javascript', readAsset('back.js'))
  serve('/plots.js', 'text/javascript', `${readUplot('uPlot.iife.min.js')}\n${readAsset('plots.js')}`)
  serve('/table-filter.js', 'text/javascript', readAsset('table-filter.js'))
  serve('/icon.svg', 'image/svg+xml', readAsset('icon.svg'))
}
