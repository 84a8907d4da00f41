# The application of test_jobs.py. Usage: jobs.rb enqueue|each-line|retry|work
require "active_job"
require "quipu_adapter"

ActiveJob::Base.queue_adapter = :quipu
ActiveJob::Base.logger = Logger.new($stderr, level: :error)
$stdout.sync = true

class Report < ActiveJob::Base
  retry_on StandardError, wait: 1, attempts: 3

  def perform(name)
    puts "#{name} #{Time.now.to_f}"
    raise Exception, "fatal" if name == "fatal"
    raise "failed" if name == "broken" || (name == "flaky" && executions < 3)
  end
end

case ARGV.first
when "work" then ActiveJob::Base.queue_adapter.work("default", threads: 1)
when "retry" then ActiveJob::Base.queue_adapter.retry_dead("default")
when "each-line" then $stdin.each_line { |line| warn "enqueued" if Report.perform_later(line) }
else
  %w[fatal now flaky broken].each { |name| Report.perform_later(name) }
  Report.set(wait: 3).perform_later("in")
  Report.set(wait_until: Time.now + 4).perform_later("at")
  Report.set(wait: 90 * 86_400).perform_later("in three months")
end
