/** The page that lists the restored instances of all hosts. */
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import type { InstanceListing, ListedInstance } from '../../contract/instances.ts'
import { formatDuration, formatShortList } from '../../core/format.ts'
import { listInstances } from '../../temporal/list-instances.ts'
import type { WebContext } from '../api.ts'
import {
  actionBar,
  badge,
  commandSnippet,
  emptyState,
  figureList,
  notice,
  pageHeading,
  panel,
  renderTime,
  sourceLink,
  type Tone,
} from './components.ts'
import { type FormContext, startForm } from './forms.ts'
import { renderPage, sendHtml } from './layout.ts'
import { READS } from '../effects.ts'

/** Registers `/instances`. The page does not refresh itself, because each request asks the workers. */
export function addInstancesPage(server: FastifyInstance, { client, config }: WebContext): void {
  server.get('/instances', READS, async ({ person }, reply) =>
    sendHtml(
      reply,
      instancesPage(await listInstances(await client(), config), { person, once: new Date().toISOString() }),
    ),
  )
}

/** Renders the complete page of the restored instances. */
export function instancesPage({ instances, problems }: InstanceListing, context: FormContext): string {
  const title = 'Restored instances'
  const none = emptyState(
    'No restored instances were found',
    'A restore to a new instance, or of some tables, creates one.',
  )
  const main = [
    pageHeading(title, {
      description:
        'Private copies that restores created. They hold decrypted data, so they expire unless you keep them.',
    }),
    ...problems.map((problem) => notice('warn', 'This list is incomplete', html`<p>${problem}</p>`)),
    ...(instances.length === 0
      ? [panel(undefined, none)]
      : instances.map((instance) => renderInstance(instance, context))),
  ]
  return renderPage({ title, section: 'instances', at: context.once, person: context.person }, main.join(''))
}

const STATE_BADGES: Record<ListedInstance['state'], readonly [Tone, label: string]> = {
  running: ['good', 'Running'],
  'in use': ['info', 'In use'],
  waiting: ['neutral', 'Waiting'],
  stopped: ['warn', 'Stopped'],
  stored: ['neutral', 'Stored'],
  unknown: ['neutral', 'Unknown'],
}

function renderInstance(listed: ListedInstance, context: FormContext): string {
  const { source, instance, host, state, recoveryPoint, recoveredTo, owner, createdAt, connect, destination } = listed
  const tables: [string, string][] = listed.tables?.length ? [['Tables', html`${formatShortList(listed.tables)}`]] : []
  const figures = figureList([
    ['State', badge(...STATE_BADGES[state])],
    ['Source', sourceLink(source)],
    ...tables,
    [
      'Recovery point',
      html`<code>${recoveryPoint}</code>!${recoveredTo && html` <span class="quiet">recovered to ${recoveredTo}</span>`}`,
    ],
    ['Restored by', html`${owner ?? 'unknown'} <span class="quiet">!${renderTime(createdAt)}</span>`],
    [destination ? 'Listed until' : 'Expires', renderExpiry(listed, Date.parse(context.once))],
  ])
  const access =
    state === 'stopped'
      ? html`<p>Its server is no longer running, for example after a reboot. The data is still on the disk${host && ` of ${host}`}.</p>`
      : state === 'waiting'
        ? WAITING_NOTE
        : renderConnectCommand(connect, host)
  return panel(instance, [figures, access, renderDestinationNote(destination), renderInstanceActions(listed, context)])
}

function renderExpiry({ expiresAt, keptBecause }: ListedInstance, now: number): string {
  if (expiresAt === undefined) return html`Kept <span class="quiet">because ${keptBecause}</span>`
  const seconds = (Date.parse(expiresAt) - now) / 1000
  return html`!${renderTime(expiresAt)} <span class="quiet">${seconds > 0 ? `in ${formatDuration(seconds)}` : 'or as soon as it is idle'}</span>`
}

/** Replaces the connect command for the instance of a preview. */
export const WAITING_NOTE = html`<p>Its server runs only during a copy-back. To query it, start and keep it.</p>`

/** Renders the command that opens an instance, and the machine on which to run it. */
export const renderConnectCommand = (connect: string, host: string | undefined): string =>
  html`<p>Open it on ${host ?? "the worker's machine"}: !${commandSnippet(connect)}</p>`

/** Says that data in a folder that the user chose outlives the instance. */
export const renderDestinationNote = (destination: string | undefined): string =>
  destination === undefined
    ? ''
    : html`<p class="quiet">Holdfast never deletes ${destination}. Discarding removes only this entry.</p>`

type InstanceRef = Pick<ListedInstance, 'source' | 'instance'> & Partial<ListedInstance>

/**
 * Renders the buttons that keep and discard an instance. A kept instance may have the only copy of some data, so
 * Discard asks first.
 */
export function renderInstanceActions(listed: InstanceRef, context: FormContext): string {
  const { source, instance, host, expiresAt, destination, keptBecause, state } = listed
  const input = { source, instance, host: host ?? '' }
  const isWaiting = state === 'waiting'
  const keep =
    isWaiting || (expiresAt && !destination)
      ? startForm(context, 'keepInstance', isWaiting ? 'Start and keep' : 'Keep', input, '', 'second')
      : ''
  if (destination || (keptBecause === undefined && state !== 'in use'))
    return actionBar([keep, startForm(context, 'discardInstance', 'Discard', input, '', 'second')])
  const warning = html`<p>This stops the instance and deletes its data, including all changes since the restore.</p>`
  const discard = startForm(context, 'discardInstance', 'Yes, discard it', input, warning, 'danger')
  return discard && actionBar(keep) + html`<details><summary>Discard…</summary>!${discard}</details>`
}
