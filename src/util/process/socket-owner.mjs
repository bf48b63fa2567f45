/**
 * Finds the local user who owns a TCP socket. Written in JavaScript, because the port forwarder imports it without a
 * build.
 *
 * @see https://docs.kernel.org/networking/proc_net_tcp.html
 */
import { readFileSync } from 'node:fs'

/** The kernel can skip a row of its socket table if other sockets change during the read. */
const TABLE_READS = 3

/** Returns true if the other end of a loopback connection is an open socket of this user or root. */
export function isFromOwner({ remoteAddress, remotePort, localAddress, localPort }) {
  if (!remoteAddress) return false
  const peer = formatEndpoint(remoteAddress, remotePort)
  const own = formatEndpoint(localAddress, localPort)
  // A closed socket has inode 0 and no owner. An IPv6 socket shows an IPv4 address with a prefix.
  const row = new RegExp(`: (?:0{16}FFFF0000)?${peer} (?:0{16}FFFF0000)?${own} (?:\\S+ +){4}(\\d+) +\\d+ [1-9]`)
  for (let read = 0; read < TABLE_READS; read++) {
    const uid = (row.exec(readSocketTable('tcp')) ?? row.exec(readSocketTable('tcp6')))?.[1]
    if (uid) return [0, process.getuid()].includes(Number(uid))
  }
  return false
}

/** Returns the ID of the user who listens on this port of 127.0.0.1, or undefined if no such listener exists. */
export function findListenerUid(port) {
  const uid = new RegExp(`: ${formatEndpoint('127.0.0.1', port)} 0+:0+ 0A (?:\\S+ +){3}(\\d+)`).exec(
    readSocketTable('tcp'),
  )?.[1]
  return uid && Number(uid)
}

function formatEndpoint(address, port) {
  const bytes =
    address === '::1' ? [...Array(12).fill(0), 1, 0, 0, 0] : address.replace('::ffff:', '').split('.').reverse()
  return `${Buffer.from(bytes).toString('hex')}:${port.toString(16).padStart(4, '0')}`.toUpperCase()
}

function readSocketTable(name) {
  try {
    return readFileSync(`/proc/self/net/${name}`, 'latin1')
  } catch {
    // A kernel without IPv6 has no table for it.
    return ''
  }
}
