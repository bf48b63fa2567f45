/** Renders the Markdown that the Temporal UI shows as the Current Details of a run. */
import { workflowInfo } from '@temporalio/workflow'
import { listRunActions } from '../../src/contract/run-commands.ts'
import type { RunView, StepStatus, StepView } from '../../src/contract/updates-and-signals.ts'
import { escapeMarkdown, renderCodeSpan } from '../../src/core/markdown.ts'
import { quoteShellArg } from '../../src/core/shell.ts'

/** An update that ends a wait, with its input. The person fills in the empty fields. */
interface OfferedUpdate {
  name: string
  input: Record<string, unknown>
}

/** The facts about a wait for a person that the view of the run does not have. */
export interface WaitDetails {
  /** Sentences that say what would be lost. */
  loss: string[]
  /** The decision that the run waits for, and the updates that end the wait. By default, both follow from the view. */
  request?: { title: string; text: string; updates: OfferedUpdate[] }
}

/** The reason in an offered update. The person may replace it. */
export const NO_REASON = 'none given'

/** Returns the options of a timer that limits a wait for a person, so that the Temporal UI names that wait. */
export const labelWait = (awaited: string) => ({
  summary: `waiting for ${awaited}: the tab User Metadata shows what would be lost, and the command`,
})

const STATUS_SYMBOLS: Record<StepStatus, string> = {
  waiting: '·',
  running: '▶',
  done: '✔',
  failed: '✘',
  stopped: '■',
  skipped: '↷',
  undone: '↶',
}
const MAX_SHOWN_STEPS = 5

/**
 * Renders the request of a run that waits for a person, and otherwise the last steps. Names from a database cannot add
 * links, HTML or commands.
 */
export function renderDetails(view: RunView, wait?: WaitDetails): string {
  const { phase, paused, blockedBy, decision, steps } = view
  const request = wait?.request ?? findRequest(view)
  if (!request) {
    const head = `**${phase}**${paused ? ' — paused' : ''}${blockedBy ? ` — waiting for ${escapeText(blockedBy)}` : ''}`
    return [head, '', ...steps.slice(-MAX_SHOWN_STEPS).map(renderStep)].join('\n')
  }

  // The loss and the warnings come before the commands, and the long lists last. A command is a code span, because the
  // Temporal UI cuts off the lines of a code block.
  const { loss = wait?.loss ?? [], notes = [], table = [], details = [] } = decision?.preview ?? {}
  const [headings = [], ...rows] = table
  const changes = [...rows.map((row) => row.map((cell, at) => `${headings[at]}: ${cell}`).join('; ')), ...details]
  const listTitle = decision?.kind === 'approval' ? 'Plan' : 'Changes'
  return [
    renderParagraph(request.title, [decision?.notice ?? '', request.text]),
    renderParagraph('What would be lost', loss),
    // A note can end with a command.
    notes.length > 0 && ['**Before you decide:**', ...notes.map((note) => `- ${escapeLine(note)}`)].join('\n'),
    ...request.updates.map((update) => `**${update.name}:** ${renderCodeSpan(formatUpdateCommand(update))}`),
    request.updates.some(({ input }) => Object.values(input).includes('')) && 'Fill in the empty fields of the input.',
    changes.length > 0 && [`**${listTitle}:**`, ...changes.map((line) => `- ${escapeLine(line)}`)].join('\n'),
  ]
    .filter(Boolean)
    .join('\n\n')
}

function findRequest(view: RunView): WaitDetails['request'] {
  const { awaiting, decision, plan, isIrreversible } = view
  const fields: Record<string, object> = {
    approve: { planHash: plan?.hash },
    attestFenced: { secondPerson: '' },
    continueUnplanned: { acceptLoss: !isIrreversible },
  }
  const updates = listRunActions(view).map((name) => ({
    name,
    input: { reason: NO_REASON, ...(name.endsWith('Step') ? { step: awaiting?.subject } : fields[name]) },
  }))
  if (awaiting) return { title: 'Waiting for an operator', text: `${awaiting.subject}: ${awaiting.reason}`, updates }
  if (!decision) return undefined

  const { preview, expiresAt, requestedBy } = decision
  const text = `${preview.action}. The request expires at ${expiresAt}.`
  if (decision.kind === 'confirmation') {
    const confirm = { name: 'confirm', input: { preview: preview.number } }
    return { title: 'Waiting for a confirmation', text, updates: [confirm] }
  }
  const progress = `It has ${plan?.approvals.length} of ${plan?.requiredApprovals} approvals, and ${requestedBy} cannot approve it.`
  return { title: 'Waiting for an approval', text: `${text} ${progress}`, updates }
}

/**
 * Formats a command for a POSIX shell. It names the run ID, so that an old command cannot act on a later run with the
 * same workflow ID. As on Holdfast's command line, the default actor is the user of the shell. A confirmation needs none.
 */
function formatUpdateCommand({ name, input }: OfferedUpdate): string {
  const { namespace, workflowId, runId } = workflowInfo()
  const json = JSON.stringify(input)
  const argument =
    name === 'confirm' || 'actor' in input
      ? quoteShellArg(json)
      : `'{"actor":"'"$(id -un)"${quoteShellArg(`",${json.slice(1)}`)}`
  const run = `--namespace ${quoteShellArg(namespace)} --workflow-id ${quoteShellArg(workflowId)} --run-id ${runId}`
  return `temporal workflow update execute ${run} --name ${name} --input ${argument}`
}

/** Markdown turns a bare address into a link even if it has escapes, so an address becomes a code span. */
const escapeText = (text: string): string =>
  text
    .split(/\s+/)
    .map((word) => (/:\/\/|www\.|@/i.test(word) ? renderCodeSpan(word) : escapeMarkdown(word)))
    .join(' ')

function renderParagraph(title: string, sentences: string[]): string {
  const text = escapeText(sentences.join(' ').trim())
  return text && `**${title}:** ${text}`
}

/** At the start of a list item, these characters would begin a heading, a quotation or another list. */
const escapeLine = (text: string): string => escapeText(text.trim()).replace(/^[#>+-]/, '\\$&')

const renderStep = ({ status, name, seconds, detail }: StepView): string =>
  `- ${STATUS_SYMBOLS[status]} ${escapeText(`${name}${seconds === undefined ? '' : ` ${seconds.toFixed(1)} s`}${detail ? ` — ${detail}` : ''}`)}`
