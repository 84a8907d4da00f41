import java.net.URI;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.springframework.amqp.AmqpException;
import org.springframework.amqp.AmqpRejectAndDontRequeueException;
import org.springframework.amqp.core.BindingBuilder;
import org.springframework.amqp.core.Declarables;
import org.springframework.amqp.core.Message;
import org.springframework.amqp.core.QueueBuilder;
import org.springframework.amqp.core.TopicExchange;
import org.springframework.amqp.rabbit.annotation.EnableRabbit;
import org.springframework.amqp.rabbit.annotation.Exchange;
import org.springframework.amqp.rabbit.annotation.Queue;
import org.springframework.amqp.rabbit.annotation.QueueBinding;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
import org.springframework.amqp.rabbit.config.SimpleRabbitListenerContainerFactory;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.connection.CorrelationData;
import org.springframework.amqp.rabbit.connection.RabbitUtils;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;

/** Usage: java Main.java URL */
public class Main {
    static final int TIMEOUT_SECONDS = 20;
    static final BlockingQueue<String> EVENTS = new LinkedBlockingQueue<>();
    static URI address;

    @EnableRabbit
    @Configuration(proxyBeanMethods = false)
    public static class Application {
        @Bean
        CachingConnectionFactory connections() {
            var connections = new CachingConnectionFactory(address);
            connections.setPublisherConfirmType(CachingConnectionFactory.ConfirmType.CORRELATED);
            connections.setPublisherReturns(true);
            return connections;
        }

        @Bean
        RabbitAdmin admin(CachingConnectionFactory connections) {
            return new RabbitAdmin(connections);
        }

        @Bean
        SimpleRabbitListenerContainerFactory rabbitListenerContainerFactory(CachingConnectionFactory connections) {
            var containers = new SimpleRabbitListenerContainerFactory();
            containers.setConnectionFactory(connections);
            return containers;
        }

        @Bean
        Declarables topology() {
            var exchange = new TopicExchange("spring.shop");
            var orders = QueueBuilder.durable("spring.orders").quorum()
                .deadLetterExchange("").deadLetterRoutingKey("spring.failed").build();
            var binding = BindingBuilder.bind(orders).to(exchange).with("order.*");
            return new Declarables(exchange, orders, binding,
                QueueBuilder.durable("spring.failed").build(), QueueBuilder.durable("spring.batch").build());
        }

        @RabbitListener(queues = "spring.orders")
        void order(String text, Message message) {
            if (text.equals("invalid")) throw new AmqpRejectAndDontRequeueException("invalid order");
            boolean isRedelivered = message.getMessageProperties().isRedelivered();
            if (text.equals("flaky") && !isRedelivered) throw new IllegalStateException("try again");
            EVENTS.add("order: " + text + ", redelivered " + isRedelivered);
        }

        @RabbitListener(queues = "spring.failed")
        void failed(String text, Message message) {
            var death = message.getMessageProperties().getXDeathHeader().get(0);
            EVENTS.add("dead letter: " + text + ", " + death.get("queue") + " " + death.get("reason") + " " + death.get("count"));
        }

        @RabbitListener(bindings = @QueueBinding(value = @Queue, exchange = @Exchange(name = "spring.news", type = "fanout")))
        void news(String text) {
            EVENTS.add("anonymous queue: " + text);
        }

        @RabbitListener(queuesToDeclare = @Queue("spring.upper"), exclusive = true)
        String upper(String text) {
            return text.toUpperCase();
        }
    }

    static void printEvent() throws InterruptedException {
        System.out.println(EVENTS.poll(TIMEOUT_SECONDS, TimeUnit.SECONDS));
    }

    static void confirms(RabbitTemplate template) throws Exception {
        for (var order : new String[] {"valid", "flaky", "invalid"}) {
            var correlation = new CorrelationData();
            template.convertAndSend("spring.shop", "order.created", order, correlation);
            System.out.println("confirmed: " + correlation.getFuture().get(TIMEOUT_SECONDS, TimeUnit.SECONDS).ack());
            printEvent();
        }
        var correlation = new CorrelationData();
        template.convertAndSend("spring.shop", "nowhere", "unroutable", correlation);
        correlation.getFuture().get(TIMEOUT_SECONDS, TimeUnit.SECONDS);
        System.out.println("returned: " + correlation.getReturned().getReplyText());
    }

    static void replies(RabbitTemplate template) {
        template.setReplyTimeout(TIMEOUT_SECONDS * 1000L);
        System.out.println("direct reply: " + template.convertSendAndReceive("spring.upper", "hello"));
        var temporary = new RabbitTemplate(template.getConnectionFactory());
        temporary.setReplyTimeout(TIMEOUT_SECONDS * 1000L);
        temporary.setUseTemporaryReplyQueues(true);
        System.out.println("temporary queue: " + temporary.convertSendAndReceive("spring.upper", "again"));
        template.stop();
    }

    static void transactions(RabbitAdmin admin) {
        var connections = new CachingConnectionFactory(address);
        var template = new RabbitTemplate(connections);
        template.setChannelTransacted(true);
        template.convertAndSend("spring.batch", "first");
        template.convertAndSend("spring.batch", "second");
        System.out.println("committed: " + admin.getQueueInfo("spring.batch").getMessageCount());
        System.out.println("received: " + template.receiveAndConvert("spring.batch", TIMEOUT_SECONDS * 1000L));
        connections.destroy();
    }

    static void errors(RabbitTemplate template, RabbitAdmin admin) {
        System.out.println("missing queue: " + admin.getQueueInfo("spring.missing"));
        try {
            admin.declareQueue(QueueBuilder.durable("spring.batch").ttl(1000).build());
        } catch (AmqpException error) {
            System.out.println("mismatched arguments: " + RabbitUtils.isMismatchedQueueArgs(error));
        }
        try {
            template.execute(channel -> channel.basicConsume("spring.upper", new com.rabbitmq.client.DefaultConsumer(channel)));
        } catch (AmqpException error) {
            var signal = (com.rabbitmq.client.ShutdownSignalException) error.getCause().getCause();
            System.out.println("exclusive use: " + RabbitUtils.isExclusiveUseChannelClose(signal));
        }
    }

    public static void main(String[] arguments) throws Exception {
        address = URI.create(arguments[0] + "%2F");
        try (var context = new AnnotationConfigApplicationContext(Application.class)) {
            var template = new RabbitTemplate(context.getBean(CachingConnectionFactory.class));
            template.setMandatory(true);
            confirms(template);
            template.convertAndSend("spring.news", "", "for all");
            printEvent();
            replies(template);
            transactions(context.getBean(RabbitAdmin.class));
            errors(template, context.getBean(RabbitAdmin.class));
        }
    }
}
