<?php
// The application for PHP's built-in server.

$file = getenv("JOURNAL") . "/" . ($_SERVER["QUERY_STRING"] ?? "");

switch (parse_url($_SERVER["REQUEST_URI"], PHP_URL_PATH)) {
    case "/upload":
        touch($file);
        $size = strlen(file_get_contents("php://input"));
        file_put_contents($file, $size);
        echo $size;
        break;
    case "/early":
        http_response_code(403);
        break;
    case "/download":
        echo str_repeat("\0", 16000000);
        break;
    case "/stream":
        header("Content-Type: text/event-stream");
        header("X-Accel-Buffering: no");
        while (ob_get_level()) {
            ob_end_flush();
        }
        echo "data: 1\n\n";
        flush();
        while (!file_exists($file)) {
            usleep(50000);
        }
        echo "data: 2\n\n";
        break;
    default:
        echo "ok";
}
