# Runs the jobs of Active Job on Quipu's AMQP port. docs/migrating.md explains its use.
# Bunny reads the address from RABBITMQ_URL.
require "bunny"
require "json"

module ActiveJob
  module QueueAdapters
    class QuipuAdapter
      EXCHANGE = "jobs".freeze

      def initialize
        @lock = Mutex.new
      end

      def enqueue(job)
        enqueue_at(job, 0)
      end

      # Returns when a majority of the nodes has synced the job.
      def enqueue_at(job, time)
        delay_ms = [((time - Time.now.to_f) * 1000).ceil, 0].max
        @lock.synchronize do
          connect
          @declared[job.queue_name] ||= declare(@exchange.channel, job.queue_name)
          options = { routing_key: job.queue_name, persistent: true, headers: { "x-delay" => delay_ms } }
          @exchange.publish(JSON.generate(job.serialize), options)
          raise "Quipu did not store job #{job.job_id}" unless @exchange.channel.wait_for_confirms
        end
      end

      def enqueue_after_transaction_commit?
        true
      end

      def stopping?
        @stopping == true
      end

      # Runs jobs until SIGTERM or SIGINT. Jobs that have not ended 25 seconds later run again.
      def work(*queues, threads: 5)
        signals = Queue.new
        %w[TERM INT].each { |name| trap(name) { signals << name } }
        channel = Bunny.new.start.create_channel(nil, threads, false, 25)
        channel.prefetch(threads)
        consumers = queues.map do |name|
          declare(channel, name).subscribe(manual_ack: true) do |delivery, _, body|
            run(channel, delivery.delivery_tag, body)
          end
        end
        signals.pop
        @stopping = true
        consumers.each(&:cancel)
        channel.connection.close
      end

      private

      # A forked process cannot use the connection of its parent.
      def connect
        return if @pid == Process.pid && @exchange.channel.open?

        channel = Bunny.new.start.create_channel
        channel.confirm_select
        @exchange, @declared, @pid = exchange(channel), {}, Process.pid
      end

      def exchange(channel)
        arguments = { "x-delayed-type" => "direct" }
        channel.exchange(EXCHANGE, type: "x-delayed-message", durable: true, arguments: arguments)
      end

      # The delivery limit stops a job that keeps crashing its worker.
      def declare(channel, name)
        dead = channel.queue("#{name}.dead", durable: true).name
        arguments = { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => dead, "x-delivery-limit" => 20 }
        channel.queue(name, durable: true, arguments: arguments).bind(exchange(channel), routing_key: name)
      end

      # `retry_on` enqueues the next attempt. An error reaches this method after the last one.
      def run(channel, tag, body)
        Base.execute(JSON.parse(body))
        channel.ack(tag)
      rescue StandardError, ScriptError => error
        Base.logger.error("a job goes to the dead letters: #{error.inspect}")
        channel.reject(tag, false)
      end
    end
  end
end
