# Fails over with redis-rb in Sentinel mode. Usage: client.rb HOST:PORT...
#
# crates/node/tests/cluster/recipes/failover.rs describes the input and output.
require "redis"

$stdout.sync = true
OPTIONS = { password: ENV["GRAMME_SECRET"], ssl: true, ssl_params: { ca_file: ENV["GRAMME_CACERT"] }, timeout: 2 }.freeze
NODES = ARGV.map { |address| address.split(":") }.map { |host, port| { host: host, port: port.to_i, **OPTIONS } }

def connect = Redis.new(host: "mymaster", sentinels: NODES, role: :master, **OPTIONS)

def use(store) = 20.times { |number| store.incr("counter:#{number}") }

def repeat(name)
  Thread.new do
    yield
    $stdout.write("#{name}\n")
  rescue StandardError
    sleep 0.1
    retry
  end
end

old = connect
use(old)
subscribed = Queue.new
repeat("subscriber") do
  subscriber = connect
  subscriber.subscribe("events") do |on|
    on.subscribe { subscribed << true }
    on.message { |_, text| subscriber.unsubscribe if text == "after" }
  end
end
subscribed.pop
puts "ready"
$stdin.gets
repeat("old") { use(old) }
repeat("new") { use(connect) }
sleep
