/**
 * Renders the procedures of a failover group: as a numbered plan for the terminal, and as a Markdown runbook with
 * commands.
 */
import type { Procedure, RunbookStep } from './procedure.ts'

/** The planned and the unplanned procedure for one direction. */
interface GroupPlan {
  group: string
  from: string
  to: string
  procedures: Procedure[]
}

const formatHeading = ({ from, to }: GroupPlan, { mode }: Procedure): string =>
  `${mode === 'planned' ? 'Planned switch' : 'Unplanned failover'} from ${from} to ${to}`

/** Returns the lines of the plan, without commands. */
export function renderPlan(plan: GroupPlan): string[] {
  const formatStep = ({ title, host }: RunbookStep, index: number) =>
    `${String(index + 1).padStart(3)}. ${title}${host ? ` [on ${host}]` : ''}`
  return [
    ...plan.procedures.flatMap((procedure) => [formatHeading(plan, procedure), ...procedure.steps.map(formatStep), '']),
    `A run also archives the remaining WAL of ${plan.from}, and overlaps the wait for DNS and the start of the standby with other steps.`,
    `To check the steps without acting: holdfast standby check ${plan.group}`,
    plan.procedures[0]?.steps.some(({ commands }) => commands.length > 0)
      ? `To export the commands: holdfast plan ${plan.group} --to ${plan.to} --runbook >runbook.md`
      : 'For the commands, see docs/patroni.md#without-holdfast',
  ]
}

/**
 * Returns the runbook as Markdown. The commands of a step are joined by `&&`, so that a pasted block stops at the first
 * failure.
 */
export function renderRunbook(plan: GroupPlan): string {
  const { group, from, to, procedures } = plan
  const sections = procedures.flatMap((procedure) => [
    `## ${formatHeading(plan, procedure)}`,
    procedure.mode === 'planned'
      ? 'Both sites must be up. No write is lost.'
      : `Use this procedure if ${from} is down. Writes may be lost.`,
    ...procedure.steps.flatMap(renderStep),
    `## Rollback of the ${procedure.mode} procedure`,
    `Roll back only if ${to} has not been promoted. Skip the entries for steps that you have not run.`,
    ...procedure.rollback.flatMap(renderStep),
  ])
  const variables = new Set([...sections.join('\n').matchAll(/\$\{(\w+):\?\}/g)].map(([, name]) => `\`${name}\``))
  const preparation = [
    `Make sure that no Holdfast run can act on ${group}: stop the workers on both database hosts. When Temporal is back, terminate any open failover before you start them again.`,
    'Paste one block at a time into a POSIX shell. Continue only if the block ends with exit code 0.',
    'This document contains no secrets. The commands read them from the files and variables that the workers use.',
    ...(variables.size > 0
      ? [
          `Set these variables first, to the values in holdfast.yaml or in the workers' environment: ${[...variables].join(', ')}.`,
        ]
      : []),
  ]
  const head = [
    `# Runbook: move ${group} from ${from} to ${to} without Holdfast`,
    `Use this runbook if Holdfast or Temporal is down, and no standby Temporal can take over. Export it again after each change of the configuration, and keep it outside both sites. For the other direction, export \`holdfast plan ${group} --to ${from} --runbook\`.`,
    preparation.map((line) => `- ${line}`).join('\n'),
  ]
  const afterwards = [
    '## After the promotion',
    [
      `Start the workers on both database hosts again. The worker of ${from} fences its server as soon as it learns of the promotion.`,
      'If Temporal is lost, **no backup runs and no alarm is sent**. Run `holdfast take-over` in the surviving region, as docs/two-regions.md describes.',
      `Take a backup of each source of ${group}. When ${from} is back, \`holdfast standby rebuild ${group}\` exports its lost writes and makes it the standby.`,
    ]
      .map((line) => `- ${line}`)
      .join('\n'),
  ]
  return [...head, ...sections, ...afterwards].join('\n\n')
}

function renderStep({ title, host, note, commands }: RunbookStep, index: number): string[] {
  const text = [host && `Run as root on the host \`${host}\`.`, note].filter(Boolean).join(' ')
  const block = commands.length > 0 ? `\`\`\`sh\n${commands.join(' &&\n')}\n\`\`\`` : ''
  return [`### ${index + 1}. ${title.replace(/\s+/g, ' ')}`, text, block].filter(Boolean)
}
