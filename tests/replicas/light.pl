# A replica that costs a megabyte and a millisecond, for tests with hundreds. It answers 200 to everything.
use Socket;
$SIG{PIPE} = 'IGNORE';
socket(my $port, PF_INET, SOCK_STREAM, 0) or die $!;
setsockopt($port, SOL_SOCKET, SO_REUSEADDR, 1);
bind($port, sockaddr_in($ENV{PORT}, INADDR_LOOPBACK)) && listen($port, 100) or die $!;
while (accept(my $client, $port)) {
    sysread($client, my $request, 65536);
    syswrite($client, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
}
