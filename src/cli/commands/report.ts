/** Implements `report`, which turns audit records into a document for people or into JSON. */
import { writeFile } from 'node:fs/promises'
import { extname } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import type { Report } from '../../monitoring/reports/document.ts'
import type { ReportFormat } from '../../monitoring/reports/formats.ts'
import { parsePeriod } from '../../monitoring/reports/period.ts'
import { type CommandContext, oneOf, withServices } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

interface ReportOptions {
  run?: string
  since?: string
  until?: string
  format?: ReportFormat
  output?: string
}

/** Registers `report`. */
export function addReportCommand(program: CliCommand): void {
  program
    .command('report [run]')
    .description('report on a drill, restore or failover: a run ID, a drill name or "latest"')
    .option('--since <date>', 'report on the period since this date instead, for an auditor')
    .option('--until <date>', 'last day of the period (default: now)')
    .option(
      '--format <format>',
      'html, markdown or json (default: by the file name, or markdown)',
      oneOf(['html', 'markdown', 'json']),
    )
    .option('-o, --output <file>', 'write the report to this file instead of stdout')
    .handle<ReportOptions>(async (context, options) => {
      const build = (options.since ?? options.until) === undefined ? buildReport : buildReportOnPeriod
      return printReport(context, await build(context, options), options)
    })
}

async function buildReportOnPeriod(context: CommandContext, options: ReportOptions): Promise<Report> {
  if (options.run !== undefined)
    throw errors.inputInvalid('A report is on either a run or a period', {
      object: '--since',
      next: `holdfast report ${options.run}`,
    })
  const period = parsePeriod(options)
  const { buildPeriodReport } = await import('../../monitoring/reports/period-report.ts')
  return withServices(context, (services, config) => buildPeriodReport(services, config, period))
}

async function buildReport(context: CommandContext, { run }: ReportOptions): Promise<Report> {
  if (run === undefined)
    throw errors.inputInvalid('Cannot make a report: no run is named', {
      object: 'run',
      next: 'holdfast report latest',
    })
  const { readRunReport } = await import('../../monitoring/reports/run-document.ts')
  return withServices(context, (services, config) => readRunReport(services, config, run))
}

async function printReport(
  { options, output }: CommandContext,
  report: Report,
  { format, output: file }: ReportOptions,
): Promise<void> {
  const { REPORT_FORMATS } = await import('../../monitoring/reports/formats.ts')
  const byExtension = Object.values(REPORT_FORMATS).find(
    ({ extension }) => extension === extname(file ?? '').toLowerCase(),
  )
  const { render } = format
    ? REPORT_FORMATS[format]
    : (byExtension ?? REPORT_FORMATS[options.json ? 'json' : 'markdown'])
  if (file === undefined) return output.result(report.data, [render(report).trimEnd()])
  await writeFile(file, render(report)).catch((cause: unknown) => {
    throw errors.inputInvalid(`Cannot write the report: ${messageOf(cause)}`, {
      object: file,
      next: 'choose another --output',
      cause,
    })
  })
  output.result({ file }, [`wrote ${file}`])
}
