# The application of test_jobs.py. Usage: jobs.rb enqueue|work
require "active_job"
require "quipu_adapter"

ActiveJob::Base.queue_adapter = :quipu
ActiveJob::Base.logger = Logger.new($stderr, level: :error)
$stdout.sync = true

class Report < ActiveJob::Base
  retry_on StandardError, wait: 1, attempts: 3

  def perform(name)
    puts "#{name} #{Time.now.to_f}"
    raise "failed" if name == "broken" || (name == "flaky" && executions < 3)
  end
end

if ARGV.first == "work"
  ActiveJob::Base.queue_adapter.work("default")
else
  %w[now flaky broken].each { |name| Report.perform_later(name) }
  Report.set(wait: 3).perform_later("in")
  Report.set(wait_until: Time.now + 4).perform_later("at")
  Report.set(wait: 90 * 86_400).perform_later("in three months")
end
