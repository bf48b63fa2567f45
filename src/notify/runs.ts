/** Runs that failed or wait for a person. Pure. */
import { plural } from '../core/readable.ts'
import { quoteShellArg } from '../core/shell.ts'
import { runName } from '../runs/name.ts'
import { failedRuns, isManualRun, getRunSeriesKey } from '../state/failed-runs.ts'
import { SWITCH_WORKFLOWS } from '../state/groups.ts'
import type { Overview } from '../state/overview.ts'
import type { Incident } from './incident.ts'

/** The error message or result summary of each finished run, by workflow ID. */
export type RunSummaries = ReadonlyMap<string, string>

/** Returns an incident for each run that waits for an operator, except failovers and failbacks. */
export function waitingIncidents({ waiting }: Pick<Overview, 'waiting'>): Incident[] {
  return waiting
    .filter(({ run }) => !SWITCH_WORKFLOWS.includes(run.type))
    .map(({ run, text, commands }) => ({
      id: `waiting/${run.workflowId}`,
      kind: 'waiting',
      state: 'waiting',
      title: `${runName(run)} waits for a person`,
      text: { what: text.join('; ') || `${runName(run)} goes on only once somebody has decided.`, commands },
    }))
}

/** Failed runs that a person started. They do not affect health, and each is reported once. */
export function runIncidents(overview: Overview, reasons: RunSummaries): Incident[] {
  return failedRuns(overview)
    .filter(isManualRun)
    .map((run) => ({
      id: `run/${getRunSeriesKey(run)}`,
      kind: 'run',
      state: 'failed',
      title: `${runName(run)} failed`,
      text: {
        what: reasons.get(run.workflowId) ?? `${runName(run)} failed.`,
        commands: [`holdfast status --run ${quoteShellArg(run.workflowId)}`],
      },
      once: true,
    }))
}

/** Returns an incident for each channel with undelivered messages, so that other channels report the failure. */
export function channelIncidents(unsent: readonly { to: string; why: string }[], channels: readonly string[]): Incident[] {
  const byChannel = Map.groupBy(unsent, ({ to }) => to)
  return [...byChannel].flatMap(([channel, failures]) =>
    channels.includes(channel)
      ? {
          id: `channel/${channel}`,
          kind: 'channel',
          state: 'silent',
          title: `Messages do not reach ${channel}`,
          text: {
            what: `${plural(failures.length, 'message')} could not be sent to ${channel}: ${failures[0]?.why}`,
            meaning: 'Who relies on this channel does not hear of incidents. Holdfast tries again every minute.',
            commands: [`holdfast notify --test --channel ${channel}`],
          },
        }
      : [],
  )
}
