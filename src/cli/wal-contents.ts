/** What an archive holds and lacks, in lines. */
import type { WalArchiveSummary } from '../wal/contents.ts'
import { formatBytes } from '../core/readable.ts'
import { formatColumns } from './output.ts'

export function formatArchiveContents({ timelines, gaps, series, unread, others, unrecorded, unreadable }: WalArchiveSummary): string[] {
  const rows = timelines.map((t) => [String(t.timeline), t.first, t.last, String(t.segments), formatBytes(t.storedBytes), t.lastAt])
  const rest = others - unread - series.reduce((sum, { files }) => sum + files, 0)
  return [
    ...(rows.length > 0 ? formatColumns([['timeline', 'first', 'last', 'segments', 'stored', 'last archived'], ...rows]) : []),
    ...gaps.map(({ from, to, segments }) => `MISSING ${from}${segments > 1 ? ` to ${to}, ${segments} segments` : ''}`),
    ...series.flatMap(formatSeries),
    ...(rows.length + series.length + unread === 0 ? ['no segments'] : []),
    ...(unread > 0 ? [`${unread} files without numbers in their names: Holdfast cannot tell whether any are missing`] : []),
    ...(rest > 0 ? [`${rest} other files`] : []),
    ...(unrecorded > 0 ? [`${unrecorded} unfinished files: they are being archived now, or their wal-push was killed`] : []),
    ...(unreadable ?? []).map(({ name, code, message }) => `UNREADABLE ${name}: ${code}: ${message}`),
    ...(unreadable?.length === 0 ? ['every record was read'] : []),
  ]
}

function formatSeries({ form, counts, files, first, last, gaps }: WalArchiveSummary['series'][number]): string[] {
  const [how, what] = counts === 'entries' ? ['by their entries', 'entries'] : [`in ${counts}`, 'segments']
  return [
    `${form}: counted ${how}, ${files} segments, ${first} to ${last}`,
    ...gaps.map(({ from, to, missing }) => {
      const which = from === to ? from : `${from} to ${to}, ${missing} ${what}`
      return `MISSING ${counts === 'entries' && from === to ? 'entry ' : ''}${which}`
    }),
  ]
}
