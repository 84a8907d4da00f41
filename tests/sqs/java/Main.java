import java.util.Map;
import software.amazon.awssdk.core.SdkBytes;
import software.amazon.awssdk.regions.Region;
import software.amazon.awssdk.services.sqs.SqsClient;
import software.amazon.awssdk.services.sqs.model.MessageAttributeValue;
import software.amazon.awssdk.services.sqs.model.QueueDoesNotExistException;
import software.amazon.awssdk.services.sqs.model.SendMessageBatchRequestEntry;

/** Tests the AWS SDK for Java, which verifies the digests of bodies and attributes. */
public class Main {
    static final String BODY = "knot \u00f1 <&>";
    static final Map<String, MessageAttributeValue> ATTRIBUTES = Map.of(
            "text", MessageAttributeValue.builder().dataType("String").stringValue(BODY).build(),
            "Size", MessageAttributeValue.builder().dataType("Number.int").stringValue("7").build(),
            "raw", MessageAttributeValue.builder().dataType("Binary")
                    .binaryValue(SdkBytes.fromByteArray(new byte[] {0, -1})).build());

    public static void main(String[] arguments) {
        try (var sqs = SqsClient.builder().region(Region.EU_WEST_1).build()) {
            var url = sqs.createQueue(it -> it.queueName("java")).queueUrl();
            sqs.sendMessage(it -> it.queueUrl(url).messageBody(BODY).messageAttributes(ATTRIBUTES));
            receive(sqs, url, "All", ATTRIBUTES);

            var entry = SendMessageBatchRequestEntry.builder()
                    .id("a").messageBody(BODY).messageAttributes(ATTRIBUTES).build();
            var sent = sqs.sendMessageBatch(it -> it.queueUrl(url).entries(entry));
            assert sent.successful().size() == 1 : sent;
            receive(sqs, url, "raw", Map.of("raw", ATTRIBUTES.get("raw")));

            sqs.deleteQueue(it -> it.queueUrl(url));
            try {
                sqs.getQueueUrl(it -> it.queueName("java"));
                throw new AssertionError("the deleted queue exists");
            } catch (QueueDoesNotExistException expected) {
                assert expected.statusCode() == 400;
            }
        }
    }

    static void receive(SqsClient sqs, String url, String names, Map<String, ?> expected) {
        var message = sqs
                .receiveMessage(it -> it.queueUrl(url).waitTimeSeconds(20).messageAttributeNames(names))
                .messages().get(0);
        assert message.body().equals(BODY) && message.messageAttributes().equals(expected) : message;
        var receipt = message.receiptHandle();
        sqs.changeMessageVisibility(it -> it.queueUrl(url).receiptHandle(receipt).visibilityTimeout(60));
        sqs.deleteMessage(it -> it.queueUrl(url).receiptHandle(receipt));
    }
}
