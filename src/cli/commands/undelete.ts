/** Implements `repository undelete`, which needs neither Temporal nor the repository ID. */
import { loadConfig } from '../../config/load.ts'
import { getConfigEntry } from '../../config/lookup.ts'
import { formatUndeleteCommand } from '../../contract/expected-records.ts'
import { errors, EXIT, messageOf } from '../../core/errors.ts'
import { plural, printable } from '../../core/format.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { createVerifier } from '../../repository/catalog/signing.ts'
import { openStore } from '../../repository/stores/open.ts'
import { requireVersions } from '../../repository/stores/versions.ts'
import { parseRepository } from '../../repository/stores/registry.ts'
import { findHiddenObjects, listOwnHistories, planUndelete } from '../../repository/undelete.ts'
import type { CommandContext } from '../context.ts'

/** The number of keys that the text output lists. `--json` lists all. */
const MAX_LISTED = 20

/**
 * Previews the undoing of deletions and overwrites, or with `yes` carries it out. A name selects the keys of that
 * repository. A URL selects every key below it, for example a pgBackRest repository.
 *
 * @throws STORE_CONFLICT if an object is not current afterwards.
 */
export async function runUndelete(
  { options, output }: CommandContext,
  { name, yes }: { name: string; yes?: true },
): Promise<number> {
  const config = name.includes(':') ? undefined : await loadConfig(options.config)
  const store = await openStore(
    name,
    config ? getConfigEntry('repository', config.repositories, name) : parseRepository(name),
  )
  try {
    const versions = requireVersions(store)
    const list = () => Array.fromAsync(config ? listOwnHistories(store) : versions.list(''))
    // Other programs delete and overwrite their objects routinely, so the first change is not the time of an attack.
    if (!config && !options.asOf)
      throw errors.inputInvalid('A URL needs --as-of', { next: 'add the last time before the attack' })
    const before = await list()
    const asOf = options.asOf ?? (await findHiddenObjects(before))?.asOf
    const plan = async (histories: typeof before) =>
      asOf ? planUndelete(store, histories, Date.parse(asOf), config && createVerifier(config.signing.publicKeys)) : []
    const steps = await plan(before)
    const changes = steps.map(({ history: { key }, version }) => ({
      action: version ? 'restore' : 'hide',
      key,
      versionId: version?.id,
    }))
    const isPreview = !yes && steps.length > 0
    if (yes && steps.length > 0) {
      let cause = 'another program may still be changing the bucket'
      await mapConcurrently(steps, ({ history, version }) =>
        (version ? versions.restore(history, version) : versions.hide(history.key)).catch((error: unknown) => {
          cause = messageOf(error)
        }),
      )
      const { length } = await plan(await list())
      if (length > 0)
        throw errors.storeConflict(`Cannot undelete ${plural(length, 'object')} of ${name}: ${cause}`, {
          next: 'fix that, then repeat the command',
        })
    }
    const hidden = changes.filter(({ versionId }) => !versionId).length
    output.result({ repository: name, asOf, isPreview, changes }, [
      ...changes.slice(0, MAX_LISTED).map(({ action, key }) => `${action} ${printable(key)}`),
      changes.length > MAX_LISTED ? `and ${changes.length - MAX_LISTED} more; --json lists all` : undefined,
      `${name}: ${plural(steps.length - hidden, 'object')} ${isPreview ? 'to restore' : 'restored'}, ${plural(hidden, 'unsigned record')} ${isPreview ? 'to hide' : 'hidden'}`,
      isPreview
        ? `Nothing was changed yet. To confirm: ${formatUndeleteCommand(name)} --as-of ${asOf} --yes`
        : undefined,
    ])
    return isPreview ? EXIT.unconfirmed : EXIT.ok
  } finally {
    store.close()
  }
}
