import type { Socket } from 'node:net'

export function isFromOwner(socket: Socket): boolean
export function findListenerUid(port: number): number | undefined
