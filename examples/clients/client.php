<?php
// Publishes a message over PHPMQ, and then consumes and acknowledges the oldest one.
// Listener: phpmq://127.0.0.1:9100?receipts=true
// Usage:    php client.php tcp://127.0.0.1:9100 TEXT

const PUBLISH = 1, CONSUME = 2, DISPATCH = 3, ACK = 4, RECEIPT = 5;  // Message types
const QUEUE = 1, BODY = 2, ID = 3, WINDOW = 4;  // Package kinds

function send($socket, int $type, array $packages): void
{
    $data = sprintf('H01%03d%02d', $type, count($packages));
    foreach ($packages as $kind => $content) {
        $data .= sprintf('P%02d%029d%s', $kind, strlen($content), $content);
    }
    if (fwrite($socket, $data) !== strlen($data)) {
        throw new RuntimeException('The write was incomplete. Reconnect, and send the message again.');
    }
}

function read_exactly($socket, int $length): string
{
    $data = stream_get_contents($socket, $length);
    if (strlen($data) !== $length) {
        throw new RuntimeException(
            'The connection closed or timed out before a complete response. '
            . 'Check that the listener has receipts=true and that the queue has a message.'
        );
    }
    return $data;
}

function receive($socket, int $expected): array
{
    [$type, $count] = sscanf(read_exactly($socket, 8), 'H01%3d%2d');
    if ($type !== $expected) {
        throw new RuntimeException(
            "Received message type $type instead of $expected. After CONSUME, publish on a second connection."
        );
    }
    for ($packages = []; $count > 0; $count--) {
        $header = read_exactly($socket, 32);
        $packages[(int) substr($header, 1, 2)] = read_exactly($socket, (int) substr($header, 3));
    }
    return $packages;
}

[, $address, $text] = $argv;
$socket = stream_socket_client($address) or exit(1);  // PHP reports the reason.
stream_set_timeout($socket, 30);

send($socket, PUBLISH, [QUEUE => 'orders', BODY => $text]);
receive($socket, RECEIPT);  // The message is on disk.

send($socket, CONSUME, [QUEUE => 'orders', WINDOW => '1']);
$message = receive($socket, DISPATCH);
echo $message[BODY], "\n";
send($socket, ACK, [QUEUE => 'orders', ID => $message[ID]]);

// Closing a socket with unread data can discard the ack, so read until the listener closes.
// The listener releases any further message that it has delivered.
stream_socket_shutdown($socket, STREAM_SHUT_WR);
stream_get_contents($socket);
