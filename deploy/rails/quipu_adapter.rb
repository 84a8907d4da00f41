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
        with_channel { |channel| publish(channel, job.queue_name, JSON.generate(job.serialize), delay_ms) }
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

      # Gives each dead job of a queue one more attempt.
      def retry_dead(name)
        with_channel do |channel|
          dead = channel.queue("#{name}.dead", durable: true)
          dead.message_count.times do
            delivery, _, body = dead.pop(manual_ack: true)
            break unless delivery

            publish(channel, name, body, 0)
            channel.ack(delivery.delivery_tag)
          end
        end
      end

      private

      # A new connection is ready long before Bunny has recovered the old one. A forked process
      # cannot use the connection of its parent.
      def with_channel
        @lock.synchronize do
          connect if @pid != Process.pid || @failure.error || !@channel.open?
          yield @channel
        rescue StandardError => error
          @failure&.raise(error)
          raise
        end
      end

      def connect
        @channel.connection.transport.close if @pid == Process.pid
        failure = Failure.new
        connection = Bunny.new(ENV["RABBITMQ_URL"], automatically_recover: false, session_error_handler: failure)
        @channel = connection.start.create_channel.tap(&:confirm_select)
        @failure, @declared, @pid = failure, {}, Process.pid
      end

      # Bunny would otherwise raise the error of an idle connection in the thread that opened it.
      Failure = Struct.new(:error) { alias_method :raise, :error= }

      def publish(channel, name, body, delay_ms)
        @declared[name] ||= declare(channel, name)
        channel.basic_publish(body, EXCHANGE, name, persistent: true, headers: { "x-delay" => delay_ms })
        raise "Quipu did not confirm a job for the queue #{name}" unless channel.wait_for_confirms
      end

      # The delivery limit stops a job that keeps crashing its worker.
      def declare(channel, name)
        channel.exchange(EXCHANGE, type: "x-delayed-message", durable: true, arguments: { "x-delayed-type" => "direct" })
        dead = channel.queue("#{name}.dead", durable: true).name
        arguments = { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => dead, "x-delivery-limit" => 20 }
        channel.queue(name, durable: true, arguments: arguments).bind(EXCHANGE, routing_key: name)
      end

      # `retry_on` enqueues the next attempt. An error reaches this method after the last one. Any
      # other exception would end the worker's thread.
      def run(channel, tag, body)
        Base.execute(JSON.parse(body))
      rescue Exception => error
        Base.logger.error("a job goes to the dead letters: #{error.inspect}")
        channel.reject(tag, false)
      else
        channel.ack(tag)
      end
    end
  end
end
