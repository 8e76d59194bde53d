<?php
// Symfony Messenger's transport and worker against a node: setup, a delay, a retry, and a FIFO queue.
require 'Symfony/Component/EventDispatcher/autoload.php';
require 'Symfony/Component/Messenger/Bridge/AmazonSqs/autoload.php';

use Symfony\Component\EventDispatcher\EventDispatcher;
use Symfony\Component\Messenger\Bridge\AmazonSqs\Transport\{AmazonSqsFifoStamp, AmazonSqsTransportFactory};
use Symfony\Component\Messenger\EventListener\{SendFailedMessageForRetryListener, StopWorkerOnMessageLimitListener};
use Symfony\Component\Messenger\Handler\HandlersLocator;
use Symfony\Component\Messenger\Middleware\HandleMessageMiddleware;
use Symfony\Component\Messenger\Retry\MultiplierRetryStrategy;
use Symfony\Component\Messenger\Stamp\DelayStamp;
use Symfony\Component\Messenger\Transport\Serialization\PhpSerializer;
use Symfony\Component\Messenger\{Envelope, MessageBus, Worker};

final class Mail
{
    public function __construct(public string $to) {}
}

function container(object $service): Psr\Container\ContainerInterface
{
    return new class($service) implements Psr\Container\ContainerInterface {
        public function __construct(private object $service) {}
        public function get(string $id): object { return $this->service; }
        public function has(string $id): bool { return true; }
    };
}

/** Send the envelopes, and check in which order a worker handles them. The first attempt for "flaky" fails. */
function check(string $queue, array $envelopes, array $expected): void
{
    $dsn = str_replace('http://', 'sqs://', getenv('AWS_ENDPOINT_URL_SQS'))."/$queue?sslmode=disable&buffer_size=1";
    $transport = (new AmazonSqsTransportFactory())->createTransport($dsn, [], new PhpSerializer());
    $transport->setup();
    array_map($transport->send(...), $envelopes);
    $handled = [];
    $handler = function (Mail $mail) use (&$handled) {
        $handled[] = $mail->to;
        if ($mail->to === 'flaky' && array_count_values($handled)['flaky'] === 1) {
            throw new RuntimeException('the first attempt fails');
        }
    };
    $bus = new MessageBus([new HandleMessageMiddleware(new HandlersLocator([Mail::class => [$handler]]))]);
    $events = new EventDispatcher();
    $events->addSubscriber(new StopWorkerOnMessageLimitListener(count($expected)));
    $events->addSubscriber(
        new SendFailedMessageForRetryListener(container($transport), container(new MultiplierRetryStrategy()))
    );
    (new Worker(['sqs' => $transport], $bus, $events))->run(['sleep' => 10_000]);
    if ($handled !== $expected || $transport->getMessageCount() !== 0) {
        throw new RuntimeException("$queue: handled ".implode(', ', $handled));
    }
}

check(
    'messenger',
    [
        new Envelope(new Mail('late'), [new DelayStamp(5_000)]),
        new Envelope(new Mail('flaky')),
        new Envelope(new Mail('ada')),
    ],
    ['flaky', 'ada', 'flaky', 'late'],
);
$stamped = fn (string $to) => new Envelope(new Mail($to), [new AmazonSqsFifoStamp('group', $to)]);
check('messenger.fifo', array_map($stamped, ['a', 'b', 'a', 'c']), ['a', 'b', 'c']);
echo "Symfony Messenger works\n";
