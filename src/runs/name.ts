const DISPLAY_NAMES: Record<string, string> = {
  backupSet: 'Backup of the set',
  checkKeys: 'Key check',
  copyBack: 'Copy-back',
  copyPoints: 'Copy',
  discardInstance: 'Removal of an instance',
  evaluateReadiness: 'Readiness check',
  pointInTimeRecovery: 'Point-in-time recovery',
  recoverSite: 'Recovery of the site',
  rotateKeys: 'Key rotation',
  verifyRestore: 'Verification',
  walSwitch: 'WAL switch',
}

/** Returns the display name of a run, such as `Verification of orders`. `about` is its source, set or failover group. */
export function runName({ type, about }: { type: string; about?: string | undefined }): string {
  const words = type.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`)
  const name = DISPLAY_NAMES[type] ?? `${words.charAt(0).toUpperCase()}${words.slice(1)}`
  return about === undefined ? name : name.endsWith(' set') ? `${name} ${about}` : `${name} of ${about}`
}
