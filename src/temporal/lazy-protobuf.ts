/**
 * Makes the Temporal SDK build its protobuf types on first use. By default it builds more than a thousand types while it loads, which takes
 * a third of the CPU time of `holdfast backup`. That command uses about a hundred.
 */
import protobuf from 'protobufjs/light.js'

/** The JSON descriptors of the members of a namespace, by name. */
type Descriptors = NonNullable<protobuf.INamespace['nested']>
type MessageClass = protobuf.Constructor<protobuf.Message>

/** Takes effect only if it is called before `@temporalio/client` is loaded. */
export function buildTemporalTypesLazily(): void {
  // `@temporalio/proto` adds its descriptors to this root, if it exists, and exports the result.
  protobuf.roots['__temporal'] ??= { addJSON: createLazyRoot } as unknown as protobuf.Root
}

/** Returns a root whose messages, enums and services are built when they are first looked up or read as properties. */
export function createLazyRoot(descriptors: Descriptors): protobuf.Root {
  const root = new protobuf.Root()
  addLazily(root, descriptors)
  // The SDK copies every namespace in `nested`, and would lose the lazy properties. This root has no `nested`.
  return Object.assign(new protobuf.Root(), root.nested, { get: (name: string) => root.get(name) })
}

function addLazily(namespace: protobuf.Namespace, descriptors: Descriptors): void {
  const get = (name: string) => protobuf.Namespace.prototype.get.call(namespace, name)
  namespace.get = (name) => {
    // Reading the property builds the member.
    if (Object.hasOwn(descriptors, name)) Reflect.get(namespace, name)
    return get(name)
  }
  for (const [name, descriptor] of Object.entries(descriptors)) {
    // Extensions define options of the .proto files, which no request contains.
    if ('extend' in descriptor) continue
    if ('fields' in descriptor || 'values' in descriptor || 'methods' in descriptor) {
      const build = () => {
        // protobufjs replaces the property when it adds the member.
        Reflect.deleteProperty(namespace, name)
        namespace.addJSON({ [name]: descriptor })
        const member = get(name)
        if (member instanceof protobuf.Service) member.create = (send) => createLazyClient(member, send)
        return Reflect.get(namespace, name)
      }
      Object.defineProperty(namespace, name, { configurable: true, get: build })
    } else {
      const child = new protobuf.Namespace(name, descriptor.options)
      Object.assign(namespace.add(child), { [name]: child })
      addLazily(child, (descriptor as protobuf.INamespace).nested ?? {})
    }
  }
}

/** Like `Service.create`, but builds the request and response types of a method when the method is called. */
function createLazyClient(service: protobuf.Service, send: protobuf.RPCImpl): protobuf.rpc.Service {
  const client = new protobuf.rpc.Service(send)
  const calls = service.methodsArray.map((method) => {
    const call = (request: protobuf.Message, callback: protobuf.rpc.ServiceMethodCallback<protobuf.Message>) => {
      method.resolve()
      const [input, output] = [method.resolvedRequestType?.ctor, method.resolvedResponseType?.ctor] as [MessageClass, MessageClass]
      return client.rpcCall(method, input, output, request, callback)
    }
    return [protobuf.util.lcFirst(method.name), call]
  })
  return Object.assign(client, Object.fromEntries(calls))
}
